"""The timeline of a run: requests, calls to services, responses, the fault, and store changes.

It shows keys and revisions, but no values.
"""

import itertools
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final
from weakref import WeakKeyDictionary

from kvstore.checking.describe import data_text, shown
from kvstore.key_ranges import RESERVED_PREFIX
from quorumlog_cli.testing.connections import Sent
from quorumlog_cli.testing.exchanges import Conversation, Exchange
from quorumlog_cli.testing.requests import Call, Forward, Reply, join_truncated
from quorumlog_cli.testing.responses import Response
from quorumlog_cli.testing.verdict import Changes

LINES_MAX: Final = 50_000
"""Enough for each request that can get a case, and its response. Later lines are dropped."""
CONTEXT_LINES: Final = 14
"""Lines to show before and after each step of the fault."""
LAST_LINES: Final = 4
REPEATS_SHOWN: Final = 3
"""The number of times to show a repeated line, as when a client polls."""

_FAULT: Final = "FAULT"


@dataclass
class Line:
    at_s: float | None
    source: str
    text: str
    revision: int = 0
    """Store changes up to this revision happened before this line."""
    is_write: bool = False
    """Whether this line created `revision`, which is then shown after it."""

    def __str__(self) -> str:
        when = "" if self.at_s is None else f"{self.at_s:.2f} s"
        return f"{when:>9}  {self.source:<19}  {self.text}"


class Timeline:
    def __init__(self, nodes: Mapping[int, str]) -> None:
        """Start a timeline. `nodes` maps ports to node names."""
        self._nodes = nodes
        self._lines: list[Line] = []
        self._start_s = 0.0
        self._numbers = itertools.count(1)
        self._names: WeakKeyDictionary[Conversation, str] = WeakKeyDictionary()
        self._unanswered: WeakKeyDictionary[Sent, Line] = WeakKeyDictionary()

    def request(self, exchange: Exchange) -> None:
        request, text = exchange.request, str(exchange.request)
        if request.operation == "watch" and (start := request.message.create_request.start_revision):
            text += f" from revision {start}"
        self._unanswered[exchange.sent] = self._add(self._name(exchange), text)

    def response(self, exchange: Exchange, response: Response) -> None:
        """Add the response to a listed request, or a response that reports on a watch or a lost lease."""
        line = self._unanswered.pop(exchange.sent, None)
        if line is None and not _is_notable(response):
            return
        if line is not None and line is self._lines[-1]:
            line.is_write = bool(response.written_keys) or exchange.request.operation == "lease_revoke"
        else:
            line = self._add(self._name(exchange), f"({exchange.request})")
        line.text += f" -> {response}"
        line.revision = response.revision
        if exchange.conversation.splice.is_aborted:
            line.text += ": NOT RECEIVED, the connection is closed"

    def arrival(self, exchange: Exchange, response: Response | None) -> None:
        """Add the delivery of a held request, with the response if its client had given up."""
        line = self._add(_FAULT, f"the held {exchange.request} arrives")
        if response is not None:
            line.text += f" -> {response}: NOT RECEIVED"
            line.revision, line.is_write = response.revision, bool(response.written_keys)

    async def call(self, call: Call, forward: Forward) -> Reply:
        """Forward a call to its service, and add it with the status of its reply."""
        actor = f"service at :{call.port}"
        text = f"{call}, branch {shown(call.branch_id)} of {shown(call.gid)}" if call.gid else str(call)
        line = self._add(actor, text)
        reply = await forward()
        if line is not self._lines[-1]:
            line = self._add(actor, f"({text})")
        line.text += f" -> HTTP status {reply.status}"
        return reply

    def note(self, text: str) -> None:
        """Add a step of the fault."""
        self._add(_FAULT, text)

    def render(self, changes: Changes) -> list[str]:
        """Return the lines around the fault and the final lines, interleaved with the store's `changes`."""
        lines = list(_collapse_repeats(list(self._interleave_changes(changes))))
        kept = set(range(len(lines) - LAST_LINES, len(lines)))
        for index, line in enumerate(lines):
            if line.source == _FAULT:
                kept.update(range(index - CONTEXT_LINES, index + CONTEXT_LINES + 1))
        excerpt: list[Line] = []
        for is_kept, indices in itertools.groupby(range(len(lines)), kept.__contains__):
            excerpt += [lines[index] for index in indices] if is_kept else [Line(None, "", "...")]
        return list(map(str, excerpt))

    def _interleave_changes(self, changes: Changes) -> Iterator[Line]:
        # The coordinator's own writes would crowd out the calls.
        revisions = [
            revision
            for revision in sorted(changes, reverse=True)
            if not all(event.kv.key.startswith(RESERVED_PREFIX) for event in changes[revision])
        ]

        def changes_up_to(revision: int) -> Iterator[Line]:
            while revisions and revisions[-1] <= revision:
                events = [f"{e.kind.lower()} {data_text(e.kv.key)}" for e in changes[revisions[-1]]]
                yield Line(None, "store", f"revision {revisions.pop()}: {join_truncated(events)}")

        for line in self._lines:
            yield from changes_up_to(line.revision - line.is_write)
            yield line
            yield from changes_up_to(line.revision)
        yield from changes_up_to(max(changes, default=0))

    def _name(self, exchange: Exchange) -> str:
        conversation = exchange.conversation
        if conversation not in self._names:
            node = self._nodes[conversation.node_port]
            self._names[conversation] = f"connection {next(self._numbers)} to {node}"
        return self._names[conversation]

    def _add(self, source: str, text: str) -> Line:
        self._start_s = self._start_s or time.monotonic()
        line = Line(time.monotonic() - self._start_s, source, text)
        if len(self._lines) < LINES_MAX:
            self._lines.append(line)
        return line


def _is_notable(response: Response) -> bool:
    match response.request.operation:
        case "watch":
            return response.message is None or response.has_events or response.message.canceled
        case "lease_keep_alive":
            return response.message is None or not response.message.TTL
    return False


def _collapse_repeats(lines: Sequence[Line]) -> Iterator[Line]:
    for _, group in itertools.groupby(lines, lambda line: line.text):
        repeats = list(group)
        yield from repeats[:REPEATS_SHOWN]
        if more := repeats[REPEATS_SHOWN:]:
            yield Line(more[-1].at_s, "", f"and {len(more)} more like this")
