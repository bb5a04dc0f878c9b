"""What a replica needs from the world, and what its components need from the replica."""

import random
from collections.abc import Callable
from typing import Any, Protocol

from jepsen.raft_sim.checker import Checker, Observed
from jepsen.raft_sim.network import Network
from jepsen.raft_sim.options import Options
from raft.types import Message

Action = Callable[..., object]


class Environment[R](Protocol):
    """Time, network and disk events for replicas of type R. Implemented by World."""

    options: Options
    rng: random.Random
    now_us: int
    checker: Checker
    network: Network
    replicas: dict[int, R]

    def later(self, delay_us: int, replica: R | None, action: Action, arguments: tuple[Any, ...]) -> None: ...
    def now_or_after_pause(self, replica: R, action: Action, arguments: tuple[Any, ...]) -> None: ...
    def disk_later(self, replica: R) -> None: ...
    def pause(self, replica: R, for_us: int = 0) -> None: ...
    def note(self, replica: R | None, what: str, *details: object) -> None: ...
    def leader_seen(self, replica: R, term: int) -> None: ...
    def check_leases(self, leader: R, term: int) -> None: ...
    def send(self, replica: R, message: Message) -> None: ...
    def say(self, replica: R, to_id: int, what: str, *details: object) -> None: ...
    def send_snapshot(self, replica: R, message: Message) -> None: ...


class Driver(Observed, Protocol):
    """Implemented by Replica."""

    world: Environment[Any]
    incarnation: int
    damaged: bool
    turn_ms: int

    def clock_ms(self) -> int: ...
    def turn_over(self) -> None: ...
