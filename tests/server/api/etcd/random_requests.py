"""Generates etcd requests, as dicts of fields. About one in five is invalid."""

import random

# At most 12 keys: up to that length Go's sort is stable, so etcd's order of equal values is predictable.
KEYS = [b"\0", b"a", b"a\0", b"a/1", b"a/2", b"b", b"c" * 600 + b"1", b"c" * 600 + b"2", b"d", b"\xff", b"\xff\xff"]
VALUES = [b"", b"0", b"1", b"10", b"\0\xff", b"v" * 3_000]
LEASES = [1, 2, 2**63 - 1, -5]
NO_PUT, NO_DELETE = 0, 1
WATCH_AHEAD_MAX = 3


class RandomRequests:
    def __init__(self, seed):
        self.random = random.Random(seed)
        self.revision = 1  # the caller keeps these two current
        self.compacted = 0
        self.deletes = False  # whether the Txn being generated has a delete so far

    def chance(self, probability):
        return self.random.random() < probability

    def pick(self, *choices):
        return self.random.choice(choices)

    def some(self, probability, **fields):
        return {name: value for name, value in fields.items() if self.chance(probability)}

    def key(self):
        return b"" if self.chance(0.01) else self.pick(*KEYS)

    def span(self):
        key = self.key()
        return {"key": key, "range_end": self.pick(b"", b"", b"\0", key + b"\xff", self.pick(*KEYS))}

    def some_revision(self):
        if self.chance(0.2):
            return self.pick(-1, 1, self.compacted - 1, self.compacted, self.revision + 1, 2**63 - 1)
        return max(0, self.revision - int(self.random.expovariate(0.2)))

    def range(self):
        bounds = [f"{side}_{kind}_revision" for side in ("min", "max") for kind in ("mod", "create")]
        return {
            **self.pick(self.span(), {"key": b"\0", "range_end": b"\0"}),
            **self.some(0.35, limit=self.pick(-1, 1, 1, 2, 3, 100), revision=self.some_revision()),
            **self.some(0.4, sort_order=self.pick(1, 2), sort_target=self.pick(1, 2, 3, 4)),
            **self.some(0.12, keys_only=True, count_only=True, serializable=True),
            **self.some(0.08, **{name: self.some_revision() for name in bounds}),
        }

    def put(self):
        return {
            "key": self.key(),
            **self.some(0.7, value=self.pick(*VALUES), prev_kv=True),
            **self.some(0.25, lease=self.pick(*LEASES)),
            # etcd panics if a Txn keeps the value or lease of a key that it has just deleted.
            **self.some(0 if self.deletes else 0.06, ignore_value=True, ignore_lease=True),
        }

    def delete(self):
        return {**self.span(), **self.some(0.5, prev_kv=True)}

    def compare(self):
        operands = [
            {"version": self.pick(-1, 0, 1, 2)},
            {"create_revision": self.pick(0, self.some_revision())},
            {"mod_revision": self.pick(0, self.some_revision())},
            {"value": self.pick(*VALUES)},
            {"lease": self.pick(0, *LEASES)},
        ]
        target = self.random.randrange(len(operands))
        operand = self.pick({}, *operands) if self.chance(0.05) else operands[target]
        return {**self.span(), "target": target, "result": self.pick(0, 1, 2, 3), **operand}

    def operation(self, depth):
        if self.chance(0.003):
            return {}
        if depth < 3 and self.chance(0.15):
            return {"request_txn": self.txn(depth + 1)}
        if self.chance(0.15):
            self.deletes = True
            return {"request_delete_range": self.delete()}
        if self.chance(0.5):
            return {"request_put": self.put()}
        # A negative revision means the current one, but inside a Txn etcd reports it as compacted.
        read = self.range()
        return {"request_range": read | {"revision": max(0, read.get("revision", 0))}}

    def txn(self, depth=0):
        if self.chance(0.01):
            return {"success": [{"request_range": {"key": b"a", "keys_only": True}}] * self.pick(126, 128, 129)}
        return {
            "compare": [self.compare() for _ in range(self.pick(0, 1, 1, 2))],
            "success": [self.operation(depth) for _ in range(self.pick(0, 1, 2, 4))],
            "failure": [self.operation(depth) for _ in range(self.pick(0, 1, 2))],
        }

    def lease(self):
        return {"ID": 0 if self.chance(0.05) else self.pick(*LEASES)}

    def grant(self):
        """No lease expires during a test."""
        return {"ID": self.pick(*LEASES), "TTL": self.pick(3_600, 86_400, 9_000_000_000, 9_000_000_001)}

    def request(self):
        """The name and fields of a request that has one response."""
        self.deletes = False
        choices = [
            (25, "Range", self.range),
            (25, "Put", self.put),
            (30, "Txn", self.txn),
            (4, "DeleteRange", self.delete),
            (7, "LeaseGrant", self.grant),
            (2, "LeaseRevoke", self.lease),
            (2, "LeaseKeepAlive", self.lease),
            (4, "LeaseTimeToLive", lambda: self.lease() | self.some(0.8, keys=True)),
            (1, "LeaseLeases", dict),
        ]
        [(_, method, fields)] = self.random.choices(choices, [weight for weight, *_ in choices])
        return method, fields()

    def compact(self):
        """With `physical`, etcd finishes the compaction before it responds."""
        return {"revision": self.some_revision(), "physical": True}

    def watch(self):
        start = max(0, min(self.some_revision(), self.revision + WATCH_AHEAD_MAX))
        if self.chance(0.25):
            start = self.compacted
        return {
            **self.span(),
            **self.some(0.5, start_revision=start, prev_kv=True),
            **self.some(0.25, filters=[self.pick(NO_PUT, NO_DELETE)], watch_id=self.pick(1, 7), fragment=True),
        }

    def watches(self, count):
        """The watches of one stream. A compacted one comes last, because only etcd keeps its id reserved."""
        for _ in range(count):
            yield (watch := self.watch())
            if 0 < watch.get("start_revision", 0) < self.compacted:
                return
