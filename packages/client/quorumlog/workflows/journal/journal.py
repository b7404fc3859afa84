"""The owner's side of a workflow's journal: appends entries, and fetches entries added by others."""

import asyncio
import json
import logging
from collections import deque
from collections.abc import Mapping, Sequence
from contextvars import Context
from itertools import islice
from math import inf
from typing import Any, Final, Literal, Protocol

from ..._protocol.backoff import backoff_s
from ..._protocol.entries import Entry
from ..._protocol.limits import AWAITED_MAX, FAILURES_MAX
from ...errors import TransactionError
from ..introspection.tasks import start_task
from ..migrations.legacy import Legacy, convert
from ..replay.inbox import Inbox
from ..replay.outcomes import Ended
from ..signals import Gone, Halted
from .connection import Answer, Connection

ENTRIES_MAX: Final = 500
BYTES_MAX: Final = 400_000
"""Limits per command, which only a single large entry may exceed. Escaping may double the size."""
TIMER_S_MAX: Final = 3_600
"""A long timer is checked this often, since this machine's clock may drift from the coordinator's."""

logger = logging.getLogger("quorumlog.workflows")


class Reader(Protocol):
    """The execution that receives a journal's new entries."""

    def receive(self, entries: Sequence[Entry]) -> None:
        """Process the next entries. Called after every response, even an empty one."""

    def abandon(self) -> None:
        """Stop, because another worker owns the workflow or it has ended."""

    def halt(self, error: Halted) -> None:
        """Halt, because the coordinator rejected a request."""


class Journal:
    """A workflow's journal. At most one command is in flight, and it is retried until it is answered.

    * An entry is in `_entries`, then in the command in flight, and reaches the reader only in a response.
      The reader has seen exactly the journal's first `_seen` entries.
    * `_is_sending` is true while `_sender` has a command to build or in flight. While the journal is open,
      anything in `_entries`, `_fields` or `_is_stale` implies it, except after a rejected command.
    * `_fields` leave with or after the last of `_entries`, so a status never overtakes a step. Only
      `progress` may leave earlier.
    * `_append_number` is that of the last write that was sent and not rejected. A retry repeats its number,
      by which the coordinator applies each write once.
    * `is_closed` is final. `ended` is set only if the workflow has ended, and not if it has another owner.
    """

    def __init__(self, connection: Connection, gid: str, claimed: Answer, reader: Reader) -> None:
        self.ended: Ended | None = None
        self.is_closed = False
        """Whether this worker can no longer append."""
        self._connection = connection
        self._gid = gid
        self._claimed = claimed
        self._reader = reader
        self._append_number: int = claimed["appended"]
        self._seen = 0
        self._written_length: float = 0
        """The journal's length after this worker's last write, or infinity while that write is pending."""
        self._entries: deque[Entry] = deque()
        self._fields: dict[str, Any] = {}
        """Further fields to send once all entries are sent."""
        self._awaited: Mapping[str, str] | None = None
        """The awaited workflows to send with the next write, if they changed (`set_awaited`)."""
        self._is_stale = False
        """Whether to fetch new entries, even if there is nothing to send."""
        self._is_open = self._is_sending = False
        self._sender: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._due_s = inf

    @property
    def is_idle(self) -> bool:
        """Whether everything has been stored and read back."""
        return not (self._is_sending or self._entries or self._fields)

    @property
    def is_written(self) -> bool:
        """Whether this worker's entries have been stored and read back, regardless of others' entries."""
        return not (self._entries or self._fields) and self._seen >= self._written_length

    @property
    def seen(self) -> int:
        """The number of entries received from the coordinator."""
        return self._seen

    @property
    def timer_s(self) -> float:
        return self._due_s - asyncio.get_running_loop().time()

    async def open(self) -> tuple[Legacy, list[Entry]]:
        """Return the journal's contents. Later entries are passed to the reader. Raises Gone."""
        answer = self._claimed
        fetched = [*answer["entries"]]
        while len(fetched) < answer["length"]:
            answer = await self._request(
                {"do": "append", "claim": self._claimed["claim"], "seen": len(fetched)}
            )
            if answer["is"] != "appended":
                raise Gone
            fetched += answer["entries"]
        legacy = (
            await self._read_legacy(fetched) if fetched and fetched[0]["kind"] == "converted" else Legacy()
        )
        self._seen, self._is_open = len(fetched), True
        self._set_timer(answer)
        entries = [*map(Entry.from_json, fetched)]
        started = {entry.id for entry in entries if entry.kind == "timer"}
        self._entries += (timer for timer in legacy.timers if timer.id not in started)
        self._schedule_send()
        return legacy, entries

    async def _read_legacy(self, fetched: Sequence[Mapping[str, Any]]) -> Legacy:
        items: list[Mapping[str, Any]] = []
        while True:
            page = await self._request({"do": "history", "offset": len(items)})
            if page["is"] != "history":
                raise Gone
            items += page["items"]
            if len(items) >= page["length"]:
                return convert(items, fetched[0], is_aborting=fetched[1]["kind"] == "cancel")

    def append(self, entry: Entry) -> None:
        self._entries.append(entry)
        self._schedule_send()

    def is_queued(self, entry: Entry) -> bool:
        return any(queued is entry for queued in self._entries)

    def drop_timers(self, timers: Sequence[str]) -> None:
        if timers:
            self._send(dropped_timers=[*self._fields.get("dropped_timers", ()), *timers])

    def set_awaited(self, awaited: Mapping[str, str], *, is_urgent: bool) -> None:
        """Report the awaited workflows (`Append.awaited`). Unless urgent, this waits for the next write."""
        self._awaited = awaited
        if is_urgent:
            self._send(awaited={})

    def flag(self, attention: str) -> None:
        """Report why the workflow needs attention. An empty string clears the reason."""
        self._send(attention=attention)

    def report_healthy(self) -> None:
        self._send(healthy=True)

    def report_checked(self, *, has_lost_steps: bool) -> None:
        """Report whether the barriers agree with the journal, or record steps that a restore removed."""
        self._send(checked=not has_lost_steps, lost_steps=has_lost_steps)

    def set_status(self, status: Literal["succeed", "aborting", "failed"], text: str) -> None:
        """Request a new status. The coordinator ignores a success after a cancel, and `ended` stays None."""
        self._send(status=status, data=text)

    def report_effects(self, *, may_be_committed: bool) -> None:
        """Report whether the rollback may leave work that the journal does not show."""
        self._send(may_be_committed=may_be_committed)

    def mark_stopped(self) -> None:
        """Report that the rollback is incomplete because an operator stopped a child."""
        self._send(stopped=True)

    def set_progress(self, data: str) -> None:
        self._send(progress=data)

    def suspend(self, children: Sequence[str]) -> None:
        """Release the workflow until it has a new entry or one of `children` ends.

        The coordinator declines if the journal has grown, in which case the journal stays open.
        """
        self._send(suspend=children)

    def continue_as_new(self, arguments: str, inbox: Inbox) -> None:
        """Drop all entries except those left in the inbox, and release the workflow for its next run.

        The coordinator declines after a cancel, in which case the journal stays open.
        """
        self._entries += inbox.remaining()
        dropped = {"entries": self._seen, "messages": inbox.received, "bytes": inbox.received_bytes}
        self._send(restart=dropped, data=arguments)

    def end_rewind(self) -> None:
        """Report that the later steps are compensated, and release the workflow so that they run again.

        The coordinator declines after a cancel, in which case the journal stays open.
        """
        self._send(rewound=True)

    def release(self, where: Literal["here", "everywhere"]) -> None:
        """Release the workflow because this worker, or every worker, is unable to resume it."""
        self._send(halt=where)

    def refresh(self) -> None:
        """Fetch new entries, acknowledge those already received, and fire any due timers."""
        self._is_stale = True
        self._schedule_send()

    def close(self) -> None:
        self.is_closed = True
        for pending in (self._timer, self._sender):
            if pending is not None and pending is not asyncio.current_task():
                pending.cancel()
        self._timer = self._sender = None

    def _send(self, **fields: Any) -> None:
        self._fields |= fields
        self._schedule_send()

    def _schedule_send(self) -> None:
        has_work = self._entries or self._fields or self._is_stale
        if has_work and self._is_open and not (self._is_sending or self.is_closed):
            self._is_sending = True
            self._sender = start_task(self._send_next())

    async def _send_next(self) -> None:
        command = self._next_command()
        if is_write := "number" in command:
            self._written_length = inf
        answer = await self._request(command)
        if is_write:
            self._written_length = answer.get("length", 0)
        self._is_sending = False
        if answer["is"] == "appended" and "halt" not in command:
            self._seen += len(answer["entries"])
            self._is_stale |= self._seen < answer["length"]
            self._set_timer(answer)
            self._schedule_send()
            self._reader.receive([*map(Entry.from_json, answer["entries"])])
        elif answer["is"] == "error" and answer["status"] not in (404, 410) and "halt" not in command:
            self._append_number -= "number" in command
            self._entries.clear()
            for name in ("status", "restart", "rewound"):
                self._fields.pop(name, None)
            self._reader.halt(Halted(f"the coordinator rejected a request: {answer['error']}"))
        else:
            self.ended = Ended.of(answer) if answer["is"] == "ended" else None
            self._reader.abandon()

    def _next_command(self) -> dict[str, Any]:
        self._is_stale = False
        command: dict[str, Any] = {"do": "append", "claim": self._claimed["claim"], "seen": self._seen}
        entries: list[dict[str, Any]] = []
        size = 0
        while self._entries and len(entries) < ENTRIES_MAX:
            size += _estimate_size(self._entries[0])
            # An unlock ends the command, so that a new lock request goes in the next command.
            if entries and (size > BYTES_MAX or entries[-1]["kind"] == "unlock"):
                break
            entries.append(self._entries.popleft().to_request())
        if entries:
            command["entries"] = entries
        if "progress" in self._fields:  # sent early, since a replay that finds a later entry skips it
            command["progress"] = self._fields.pop("progress")
        is_last = self._fields and not self._entries
        if is_last and (not entries or size + len(json.dumps(self._fields)) <= BYTES_MAX):
            command |= self._fields
            self._fields = {}
        if len(command) > 3:
            self._append_number = command["number"] = self._append_number + 1
            if self._awaited is not None and not self._entries and "awaited" not in self._fields:
                command["awaited"], self._awaited = dict(islice(self._awaited.items(), AWAITED_MAX)), None
        return command

    async def _request(self, command: Mapping[str, Any]) -> Answer:
        """Resend a command until it receives a definite response."""
        retries = 0
        while True:
            try:
                answer = await self._connection.command(self._gid, command)
                if not answer.get("retry"):
                    return answer
                problem = answer["error"]
            except TransactionError as error:  # including a rejected token, which an operator may correct
                problem = str(error)
            logger.warning("workflow %s is waiting for the coordinator: %s", self._gid, problem)
            await asyncio.sleep(backoff_s(retries, first_s=0.25, max_s=5))
            retries += 1

    def _set_timer(self, answer: Answer) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer, self._due_s = None, inf
        if "timer_ms" in answer:
            self._due_s = asyncio.get_running_loop().time() + answer["timer_ms"] / 1000
            delay_s = min((answer["timer_ms"] + 1) / 1000, TIMER_S_MAX)
            self._timer = asyncio.get_running_loop().call_later(delay_s, self.refresh, context=Context())


def _estimate_size(entry: Entry) -> int:
    """Estimate an entry's size in a request, at no less than half the real size.

    Results are ASCII, but other text may need escaping.
    """
    result = len(entry.data) if entry.kind == "done" else 0
    size = 200 + result + 6 * (entry.characters - result)
    return max(size, BYTES_MAX // FAILURES_MAX) if entry.kind == "error" else size
