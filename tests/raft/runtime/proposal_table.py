"""The table of proposals, with a stand-in for the core."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

from raft.common.deadlines import Deadlines
from raft.common.origin import ORIGIN
from raft.core.errors import (
    NotLeader,
)
from raft.core.ready import Proposed
from raft.runtime.proposals.table import Proposals
from raft.runtime.proposals.window import ProposalWindow
from raft.runtime.state_machine import Command
from raft.runtime.stats import NodeStats
from raft.semisync.waits import AckWaits

RUN_ID = 4711
ELECTION_TICKS = 20


type Answer = Callable[[list[int]], Proposed]


class Table:
    def __init__(self, **limits: Any) -> None:
        self.stats = NodeStats()
        self.term = 1
        settings = {
            "count_max": 1000,
            "bytes_max": 1 << 20,
            "batch_count_max": 100,
            "batch_bytes_max": 1 << 16,
            "window": ProposalWindow(1 << 20, period_ticks=20),
            "is_ordered": False,
            "tick_s": 0.05,
            "deadlines": Deadlines(1.0, 0.0),
            **limits,
        }
        self.acks = AckWaits(
            own_id=1,
            clock=lambda: 0.0,
            deadlines=Deadlines(1.0, 0.0),
            want=lambda _: None,
            want_ticks=1,
        )
        self.table = Proposals(
            run_id=RUN_ID,
            acks=self.acks,
            stats=self.stats,
            propose=self._propose,
            leader_term=lambda: self.term,
            election_timeout_ticks=ELECTION_TICKS,
            wake=lambda: None,
            **settings,
        )
        self._offered: list[tuple[list[int], Sequence[bytes]]] = []
        self._answer: Answer = self.not_now

    def submit(
        self, command: bytes = b"x", due_s: float = 5.0, max_batch_delay_s: float = 0.0, **options: bool
    ) -> asyncio.Future[object]:
        future = asyncio.get_running_loop().create_future()
        self.table.submit(future, command, due_s, None, max_batch_delay_s, **options)
        return future

    def _propose(self, payloads: Sequence[bytes], max_batch_delay_us: int) -> Proposed:
        """Stand for the core."""
        sequences = [ORIGIN.unpack_from(payload)[1] for payload in payloads]
        self._offered.append((sequences, payloads))
        self.max_batch_delay_us = max_batch_delay_us
        return self._answer(sequences)

    @staticmethod
    def not_now(sequences: list[int]) -> Proposed:
        raise NotLeader

    def offer(self, answer: Answer = not_now) -> list[tuple[list[int], Sequence[bytes]]]:
        """Offer the core what is fresh. Return (sequences, payloads) of each batch."""
        self._offered, self._answer = [], answer
        if self.table.fresh:
            self.table.feed()
        return self._offered

    def hand(self, term: int, *, request_id: int = 0, first_index: int = 1) -> list[int]:
        [(sequences, _)] = self.offer(lambda _: Proposed(term, 0 if request_id else first_index, request_id))
        return sequences

    def applied(self, sequence: int, result: object, index: int = 1, term: int = 1) -> None:
        self.table.applied(sequence, result, Command(index, term, b""))

    def expire(self, now_s: float) -> None:
        self.table.expire(now_s)
