"""Measures each keyspace's usage of the cluster, and decides which writes pass a full quota. No I/O.

Read first: tenant_usage (the measurement), quota (the decision), then overdraft (its bound).
admin/tenant_reports exchanges the measurements, and service/tenants asks for the decision. A client must recognize
begun work as a node does, so that rule is in operations/begun_work.

Invariant: a quota refuses new data, never the deletes that make room.
"""
