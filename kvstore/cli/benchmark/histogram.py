"""Latencies in logarithmic buckets: constant memory, 0.8 % relative error, cheap enough for every operation.

Values are whole nanoseconds. Below 256 each value has a bucket; above, each power of two is divided into 128 equal
buckets, so that a bucket is never wider than 1/128 of its values.

Invariant: a value v is counted in the bucket b with `lower(b) <= v < lower(b + 1)`.
Invariant: a percentile is given as the highest value of its bucket, but never above the recorded maximum: it may
           overstate by 0.8 %, never understate.
Source: the layout is that of Gil Tene's HdrHistogram.
"""

SUB_BITS = 7
SUB = 1 << SUB_BITS
VALUE_MAX = (1 << 42) - 1  # 73 minutes
BUCKETS = (42 - SUB_BITS) * SUB + SUB


def lower(bucket: int) -> int:
    """The least value of the bucket."""
    if bucket < 2 * SUB:
        return bucket
    shift = (bucket >> SUB_BITS) - 1
    return (bucket - (shift << SUB_BITS)) << shift


class Histogram:
    """`count` and `total` are exact, and so are the extremes."""

    __slots__ = ("count", "counts", "maximum", "minimum", "total")

    def __init__(self) -> None:
        self.counts = [0] * BUCKETS
        self.count = 0
        self.total = 0
        self.minimum = VALUE_MAX
        self.maximum = 0

    def record(self, value: int) -> None:
        """Negative or huge values (a clock that was set) count as the nearest possible one."""
        if not 0 <= value <= VALUE_MAX:
            value = min(max(value, 0), VALUE_MAX)
        shift = value.bit_length() - SUB_BITS - 1
        self.counts[value if shift <= 0 else (shift << SUB_BITS) + (value >> shift)] += 1
        self.count += 1
        self.total += value
        if value > self.maximum:
            self.maximum = value
        if value < self.minimum:
            self.minimum = value

    def add(self, other: Histogram) -> None:
        """Merge another histogram into this one."""
        self.counts = [mine + theirs for mine, theirs in zip(self.counts, other.counts, strict=True)]
        self.count += other.count
        self.total += other.total
        self.minimum = min(self.minimum, other.minimum)
        self.maximum = max(self.maximum, other.maximum)

    def percentile(self, percent: float) -> int:
        """The nearest-rank percentile; 0 when nothing was recorded."""
        assert 0 <= percent <= 100
        rank = max(1, -(-self.count * percent // 100))  # ceiling, in floats exact far beyond any count here
        seen = 0
        for bucket, number in enumerate(self.counts):
            seen += number
            if number and seen >= rank:
                return min(lower(bucket + 1) - 1, self.maximum)
        return 0

    def mean(self) -> float:
        return self.total / self.count if self.count else 0.0
