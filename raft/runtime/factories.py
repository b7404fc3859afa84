"""Factories for a node's core, its log and its random numbers, which the simulator replaces.

The `make_worker`, `directory` and `transport` arguments of Node.start replace threads, disk and network.
These factories replace the rest, so the simulator can run a real node deterministically and observe the calls
between its parts.
"""

import random
import secrets
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from raft.core.config import Config
from raft.core.raft import Raft
from raft.core.raw_node import RawNode
from raft.core.types import HardState, LogIndex, Membership
from raft.storage.disk import Disk
from raft.storage.last_append import uptime_s
from raft.storage.log_store import LogOptions, LogStore
from raft.storage.record import Identity
from raft.storage.recovery import open_log

type RandomBits = Callable[[int], int]
"""Returns an integer with the given number of random bits."""


class MakeRaft(Protocol):
    """A factory with the signature of the class Raft."""

    def __call__(
        self,
        config: Config,
        *,
        log: LogStore,
        hard_state: HardState,
        membership: Membership,
        applied_index: LogIndex,
        random: random.Random,
        is_recovering: bool,
    ) -> Raft: ...


@dataclass(frozen=True, slots=True)
class NodeFactories:
    """The factories that `Node.start` uses. The defaults are those of production."""

    make_raft: MakeRaft = Raft
    make_core: Callable[[Raft], RawNode] = RawNode
    open_log: Callable[[Disk, str, Identity, LogOptions], LogStore] = open_log
    """Called in the log's worker."""
    random_bits: RandomBits = secrets.randbits
    """The source of the run id, snapshot ids, and the seed of the core's own generator. No two processes may
    ever draw the same numbers."""
    clock_s: Callable[[], float] = uptime_s
    """The clock of QuietTime. With any other clock, a restarted process cannot tell how long it was down."""
