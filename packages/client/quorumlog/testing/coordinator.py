"""An in-memory stand-in for the coordinator, which speaks the protocol of workers.

It has no limits, queues or schedules, and a lease lasts until its worker leaves. Every request is answered
exactly once, so it does not look for duplicates. It omits the fields that only operators see.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from ..errors import Rejected
from ..workflows.connection import Answer


@dataclass
class Record:
    """What the coordinator knows about one workflow."""

    service: str
    start: Answer
    """The command that has created it."""
    owner: str
    parent: str
    claim: int = 1
    appended: int = 0
    entries: list[Answer] = field(default_factory=list)
    is_unread: bool = False
    """Whether the coordinator has added entries that the owner has not confirmed."""
    timers: dict[str, int] = field(default_factory=dict)
    events: dict[str, str] = field(default_factory=dict)
    attention: str = ""
    is_halted: bool = False
    reason: str | None = None
    """The reason for its rollback, once that has begun."""
    ended: Answer | None = None


class Coordinator:
    """Keeps the journals of one run. Each new workflow gets `events`, which are JSON by name."""

    def __init__(self, unix_ms: Callable[[], int], events: Mapping[str, str]) -> None:
        self.records: dict[str, Record] = {}
        self._unix_ms = unix_ms
        self._events = events
        self._changed = asyncio.Event()

    def command(self, service: str, worker: str, command: Answer) -> Answer:
        """Answer one command of a batch."""
        record = self.records.get(command["gid"])
        if command["do"] == "cancel_child":
            if record is None or record.ended or record.parent != command["parent"]:
                return {"is": "over"}
            self.cancel(command["gid"], f"its parent {record.parent} is rolled back")
            return {"is": "busy", "trouble": ""}
        if command["do"] == "start":
            return self._start(service, worker, command)
        if record is None:
            return _error(404, f"there is no transaction {command['gid']}")
        if command["do"] == "claim":
            return self._claim(record, worker)
        return record.ended or self._append(record, worker, command)

    async def poll(self, service: str, worker: str, request: Answer) -> Answer:
        """Return the hints for a worker. Without any, wait for a change, however long that takes."""
        if request["wait_ms"] and not any(self._hints(service, worker, request).values()):
            await self._changed.wait()
        return {**self._hints(service, worker, request), "suspects": [], "cluster": "test", "outdated": []}

    def leave(self, worker: str) -> None:
        """End a worker's lease."""
        for record in self.records.values():
            if record.owner == worker:
                record.owner = ""
        self._announce()

    def send(self, gid: str, name: str, data: str) -> None:
        """Accept an event. Raises Rejected."""
        record = self.records.get(gid)
        if record is not None and record.events.get(name) == data:
            return
        if record is None or record.ended or record.reason is not None or name in record.events:
            raise Rejected(gid, f"workflow {gid} did not get the event")
        record.events[name] = data
        self._fire_timers(record)
        self._notify(record, {"kind": "event", "name": name, "data": data})

    def cancel(self, gid: str, reason: str) -> None:
        """Begin the rollback of a workflow, unless it has begun. Raises Rejected."""
        record = self.records.get(gid)
        if record is None or (record.ended and record.ended["status"] == "succeed"):
            raise Rejected(gid, f"workflow {gid} does not exist, or has succeeded")
        if record.reason is None and not record.ended:
            record.reason = f"cancelled: {reason}" if reason else "cancelled"
            record.attention, record.is_halted = "", False
            self._notify(record, {"kind": "cancel", "data": record.reason})

    async def until_all_have_ended(self) -> None:
        while not all(record.ended for record in self.records.values()):
            await self._changed.wait()

    def _start(self, service: str, worker: str, command: Answer) -> Answer:
        gid, parent = command["gid"], command["parent"]
        record = self.records.get(gid)
        if record is None:
            if parent and self.records[parent].reason is not None:
                return {"is": "busy", "trouble": ""}
            record = self.records[gid] = Record(service, command, worker, parent)
            for name, data in self._events.items():
                self.send(gid, name, data)
        if (record.service, record.start["function"]) != (service, command["function"]):
            problem = f"there is another transaction with the id {gid}: another function, or other arguments"
            return _error(409, problem)
        if record.start["fingerprint"] != command["fingerprint"]:
            return {"is": "taken", "arguments": record.start["arguments"]}
        record.parent = record.parent or parent
        return self._claim(record, worker)

    def _claim(self, record: Record, worker: str) -> Answer:
        if record.ended:
            return record.ended
        if record.is_halted or record.owner not in ("", worker):
            return {"is": "busy", "trouble": record.attention if record.is_halted else ""}
        if not record.owner:
            record.owner, record.claim, record.appended = worker, record.claim + 1, 0
            self._notify(record, {"kind": "claim", "worker": worker, "start": record.claim})
        return {
            "is": "claimed",
            "claim": record.claim,
            "appended": record.appended,
            "expiries": 0,
            "due": 0,
            "function": record.start["function"],
            "arguments": record.start["arguments"],
            "attention": record.attention,
            **self._journal(record, 0),
        }

    def _append(self, record: Record, worker: str, command: Answer) -> Answer:
        if (worker, command["claim"]) != (record.owner, record.claim):
            return _error(410, "another worker has taken the workflow over")
        record.is_unread &= command["seen"] < len(record.entries)
        record.appended = command.get("number", record.appended)
        record.attention = command.get("attention", record.attention)
        for entry in command.get("entries", ()):
            record.entries.append(entry)
            if entry["kind"] == "timer":
                record.timers[entry["id"]] = self._unix_ms() + entry.get("after_ms", 0)
        for timer in command.get("dropped_timers", ()):
            record.timers.pop(timer, None)
        status = command.get("status")
        if "halt" in command:
            record.owner, record.is_halted = "", True
        elif status == "aborting" and record.reason is None:
            record.reason = command["data"]
        elif status == "failed" or (status == "succeed" and record.reason is None):
            text = record.reason or command["data"]
            record.ended = {"is": "ended", "status": status, "text": text, "stopped": False}
            self._announce()
            return record.ended
        self._fire_timers(record)
        return {"is": "appended", **self._journal(record, command["seen"])}

    def _fire_timers(self, record: Record) -> None:
        now = self._unix_ms()
        for _, timer in sorted((at, timer) for timer, at in record.timers.items() if at <= now):
            del record.timers[timer]
            self._notify(record, {"kind": "fired", "id": timer})

    def _journal(self, record: Record, seen: int) -> Answer:
        journal: dict[str, Any] = {"entries": record.entries[seen:], "length": len(record.entries)}
        if record.timers:
            journal["timer_ms"] = max(0, min(record.timers.values()) - self._unix_ms())
        return journal

    def _hints(self, service: str, worker: str, request: Answer) -> dict[str, list[str]]:
        running = {gid: each for gid, each in self.records.items() if not (each.ended or each.is_halted)}
        return {
            "free": [gid for gid, each in running.items() if each.service == service and not each.owner],
            "changed": [gid for gid, each in running.items() if each.owner == worker and each.is_unread],
            "ended": [gid for gid in request["awaited"] if gid not in running],
        }

    def _notify(self, record: Record, entry: Answer) -> None:
        record.entries.append(entry)
        record.is_unread = True
        self._announce()

    def _announce(self) -> None:
        self._changed.set()
        self._changed.clear()


def _error(status: int, text: str) -> Answer:
    return {"is": "error", "status": status, "error": text, "retry": False}
