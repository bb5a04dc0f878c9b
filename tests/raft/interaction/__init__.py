"""The transcript environment: a group of replicas whose disks and network advance only on command.

Read script (syntax), commands, cluster and member (the simulated group), then describe (output format).
"""
