"""A ride-hailing backend for many cities, each a tenant with its own keyspace. docs/example.md walks through it.

Read records, drivers, trips and service, in that order. providers stands for the outside world.
Start a cluster with `kvstore dev`, then run `python -m examples.rides 127.0.0.1:7001`.
"""
