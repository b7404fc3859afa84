"""The trace of a run: one line of text for each event."""

import asyncio
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TextIO

from raft.core.messages import (
    AppendEntries,
    AppendEntriesReply,
    ChangeReply,
    ChangeRequest,
    CommitOffer,
    Heartbeat,
    HeartbeatReply,
    Message,
    PreVote,
    PreVoteReply,
    Propose,
    ProposeReply,
    ReadIndex,
    ReadIndexReply,
    RequestVote,
    RequestVoteReply,
    StateRequest,
)
from raft.core.types import NodeId
from raft.testing.world.clock import TICK, Time
from raft.testing.world.interface import World


def describe(message: Message) -> str:
    """Return a one-line summary of `message`, without its sender and receiver."""
    match message:
        case AppendEntries():
            entries = message.entries
            summary = f"entries {entries[0].index}..{entries[-1].index}" if entries else "no entries"
            after = f"after {message.prev_index} of term {message.prev_term}"
            text = f"AppendEntries {after}: {summary}, commit {message.commit_index}"
        case AppendEntriesReply(rejected=True):
            hint = f"{message.hint_index} of term {message.hint_term}"
            text = f"AppendEntriesReply: rejected at {message.reject_index}, hint {hint}"
        case AppendEntriesReply():
            text = f"AppendEntriesReply: matches through {message.match_index}"
        case RequestVote() | PreVote():
            forced = " (leadership transfer)" if isinstance(message, RequestVote) and message.forced else ""
            position = f"log ends at {message.last_index} of term {message.last_term}"
            text = f"{type(message).__name__}{forced}, {position}"
        case RequestVoteReply() | PreVoteReply():
            text = f"{type(message).__name__}: {'yes' if message.granted else 'no'}"
        case Heartbeat():
            text = f"Heartbeat, commit {message.commit_index}, read round {message.read_position}"
        case HeartbeatReply():
            text = f"HeartbeatReply, read round {message.read_position}"
        case CommitOffer():
            text = f"CommitOffer through {message.index}"
        case ReadIndex():
            text = f"ReadIndex for reads through {message.position}"
        case ReadIndexReply():
            text = f"ReadIndexReply: reads through {message.position} at index {message.index}"
            text += f", offered {message.offered_index}" if message.offered_index else ""
        case Propose():
            text = f"Propose, batch {message.request_id} of {len(message.payloads)}"
        case ProposeReply():
            text = f"ProposeReply: batch {message.request_id} refused, {message.reason.name}"
        case ChangeRequest():
            text = f"ChangeRequest, request_id {message.request_id}"
        case ChangeReply():
            summary = "appended" if message.refusal is None else f"refused, {message.refusal.name}"
            text = f"ChangeReply: request_id {message.request_id} {summary}"
        case StateRequest():
            text = f"StateRequest for a state at {message.index} or later"
        case _:
            text = type(message).__name__
    return f"[{message.term}] {text}"


class TextTrace:
    """Writes the trace to `out`, without heartbeats unless `heartbeats` is set."""

    def __init__(self, out: TextIO, *, messages: bool = True, heartbeats: bool = False) -> None:
        self._out = out
        self._messages = messages
        self._heartbeats = heartbeats

    def event(self, now: Time, node_id: NodeId, text: str) -> None:
        source = f"node {node_id}" if node_id else "world "
        self._out.write(f"{now / TICK:9.3f}  {source}  {text}\n")

    def message(self, now: Time, verb: str, message: Message) -> None:
        if not self._messages or (isinstance(message, Heartbeat | HeartbeatReply) and not self._heartbeats):
            return
        if verb == "sends":
            source, direction, other = message.sender, "->", message.to
        else:
            source, direction, other = message.to, "<-", message.sender
        self._out.write(f"{now / TICK:9.3f}  node {source}      {direction} {other}  {describe(message)}\n")


class _TraceHandler(logging.Handler):
    def __init__(self, world: World) -> None:
        super().__init__()
        self._world = world

    def emit(self, record: logging.LogRecord) -> None:
        loop = asyncio._get_running_loop()
        for node in self._world.nodes.values():
            if node.generation and node.loop is loop and not node.loop.is_dead:
                self._world.note(node.node_id, "  logs: {}", record.getMessage())


@contextmanager
def logs_into_trace(world: World) -> Iterator[None]:
    """Write the library's log messages into the trace, and nowhere else."""
    logger = logging.getLogger("raft")
    saved = logger.level, logger.propagate, logger.handlers[:]
    logger.setLevel(logging.INFO if world.trace is not None else logging.CRITICAL + 1)
    logger.propagate = False
    logger.handlers[:] = [_TraceHandler(world)]
    try:
        yield
    finally:
        logger.setLevel(saved[0])
        logger.propagate, logger.handlers[:] = saved[1], saved[2]
