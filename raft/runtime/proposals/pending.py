"""The records of the table of proposals (table.py)."""

from __future__ import annotations

import asyncio

from raft.core.types import Term
from raft.semisync.requests import AckRequest


class Batch:
    """Proposals that the core gets together."""

    __slots__ = ("has_failed", "payloads", "remaining", "request_id", "sequences", "size", "term")

    def __init__(self) -> None:
        self.sequences: list[int] = []
        self.payloads: list[bytes] = []
        self.size = 0
        # Set when the core has accepted them:
        self.term: Term = 0
        self.request_id = 0
        self.remaining = 0
        self.has_failed = False
        """Whether one of its proposals has ended without being applied."""


class Proposal:
    """A command, and the caller that waits for its result."""

    __slots__ = ("ack", "batch", "due_s", "future", "payload", "waits_for_acks")

    def __init__(
        self,
        future: asyncio.Future[object],
        payload: bytes,
        due_s: float,
        ack: AckRequest | None,
        waits_for_acks: bool,
    ) -> None:
        self.waits_for_acks = waits_for_acks
        self.future = future
        self.payload = payload
        self.due_s = due_s
        self.ack = ack
        """None: the caller wants the bare result."""
        self.batch: Batch | None = None
        """None while waiting."""
