"""An in-memory stand-in for the coordinator, which speaks the protocol of workers and clients.

It has no limits, queues or schedules, and a lease lasts until its worker leaves. Every append is answered
exactly once, so it does not look for duplicates. It omits the fields that only operators see. A test sends
the same requests to it and to the real coordinator, and compares the answers.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Collection
from contextlib import suppress
from itertools import count
from math import inf
from typing import Any, Final

from ..errors import Rejected
from ..trace_context import read_trace, trace_fields
from ..workflows.connection import Answer
from .records import Record

_BUSY: Final[Answer] = {"is": "busy", "trouble": ""}


class Coordinator:
    """Keeps the journals of one run."""

    def __init__(
        self,
        unix_ms: Callable[[], int],
        on_start: Callable[[str], None] = lambda gid: None,
        rounds: float = inf,
    ) -> None:
        """`on_start` gets the id of each new workflow. One that has continued as new `rounds` times is not
        resumed, unless it is cancelled."""
        self.records: dict[str, Record] = {}
        self._unix_ms = unix_ms
        self._on_start = on_start
        self._rounds = rounds
        self._functions: dict[str, Collection[str]] = {}
        """What each worker with a lease has announced."""
        self._tickets = count(1)
        self._changed = asyncio.Event()

    # --- requests -------------------------------------------------------------------------------------------

    def command(self, service: str, worker: str, command: Answer) -> Answer:
        """Answer one command of a batch."""
        record, do = self.records.get(command["gid"]), command["do"]
        if do == "cancel_child":
            if record is None or record.ended or record.parent != command["parent"]:
                return {"is": "over", "stopped": False}
            self.cancel(record.gid, f"its parent {record.parent} is rolled back")
            return _BUSY
        if do == "start":
            return self._start(service, worker, command)
        if record is None or record.service != service:
            return _error(404, f"{service} has no workflow {command['gid']}")
        if do == "progress":
            return {"is": "progress", "data": record.progress}
        if do == "result":
            return record.ended or _busy(record)
        if do == "claim":
            return self._claim(record, worker)
        return record.ended or self._append(record, worker, command)

    async def poll(self, service: str, worker: str, request: Answer) -> Answer:
        """Return the hints for a worker. Without any, wait for a change, however long that takes."""
        self._functions[worker] = request["functions"]
        if request["wait_ms"] and not any(self._hints(service, worker).values()):
            suspended = (each for each in self._running() if each.suspended is not None)
            now = self._unix_ms()
            later = [at - now for each in suspended for at in each.timers.values() if at > now]
            with suppress(TimeoutError):
                async with asyncio.timeout(min(later) / 1000 if later else None):
                    await self._changed.wait()
        return {**self._hints(service, worker), "suspects": [], "cluster": "test", "outdated": []}

    async def await_ends(self, request: Answer) -> Answer:
        """Return the awaited workflows that have ended or halted. Without any, wait for a change."""

        def ended() -> list[str]:
            running = {each.gid for each in self._running()}
            return [gid for gid in request["awaited"] if gid not in running]

        if request["wait_ms"] and not ended():
            await self._changed.wait()
        return {"ended": ended()}

    def leave(self, worker: str) -> None:
        """End a worker's lease."""
        self._functions.pop(worker, None)
        for record in self.records.values():
            if record.owner == worker:
                record.owner = ""
        self._announce()

    def start(self, request: Answer) -> None:
        """Accept a start from the relay of an outbox. Raises Rejected."""
        gid, answer = request["gid"], self._start(request["service"], "relay", {**request, "parent": ""})
        if answer["is"] == "error":
            raise Rejected(gid, answer["error"])
        if answer["is"] == "taken" and json.loads(answer["arguments"]) != json.loads(request["arguments"]):
            raise Rejected(gid, f"there is another transaction with the id {gid}: other arguments")

    def send(self, gid: str, name: str, data: str) -> None:
        """Accept an event. Raises Rejected."""
        record = self._existing(gid)
        if record.events.get(name, data) != data:
            raise Rejected(gid, f"workflow {gid} already has an event {name} with different data")
        if name not in record.events:
            self._deliver(record, {"kind": "event", "name": name, "data": data})
            record.events[name] = data

    def send_message(self, gid: str, name: str, message_id: str, data: str) -> None:
        """Accept a message. Raises Rejected."""
        record = self._existing(gid)
        if record.messages.get(message_id, (name, data)) != (name, data):
            raise Rejected(gid, f"workflow {gid} already has a different message with this id")
        if message_id not in record.messages:
            number = str(len(record.messages) + 1)
            self._deliver(record, {"kind": "message", "id": number, "name": name, "data": data})
            record.messages[message_id] = name, data

    def cancel(self, gid: str, reason: str) -> None:
        """Begin the rollback of a workflow, unless it has begun. Raises Rejected."""
        record = self._existing(gid)
        if record.ended and record.ended["status"] == "succeed":
            raise Rejected(gid, f"workflow {gid} has succeeded")
        if record.reason is None and not record.ended:
            reason = f"cancelled: {reason}" if reason else "cancelled"
            record.begin_rollback(reason)
            record.attention, record.is_halted = "", False
            self._notify(record, {"kind": "cancel", "data": reason})
            if not record.claim:  # there is nothing to compensate
                record.end("failed", reason)

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until a condition on the records holds."""
        while not condition():
            await self._changed.wait()

    # --- ownership ------------------------------------------------------------------------------------------

    def _start(self, service: str, worker: str, command: Answer) -> Answer:
        gid, parent = command["gid"], command["parent"]
        record = self.records.get(gid)
        if record is None:
            if parent and self.records[parent].reason is not None:
                return _BUSY
            record = self.records[gid] = Record(gid, service, command, command["arguments"], parent)
            if worker in self._functions:
                record.owner, record.claim = worker, 1
            self._on_start(gid)
            self._announce()
        if (record.service, record.function) != (service, command["function"]):
            problem = f"there is another transaction with the id {gid}: another function, or other arguments"
            return _error(409, problem)
        first = record.start
        if first["fingerprint"] != command["fingerprint"] and first["arguments"] != command["arguments"]:
            return {"is": "taken", "arguments": first["arguments"]}
        record.parent = record.parent or parent
        return self._claim(record, worker)

    def _claim(self, record: Record, worker: str) -> Answer:
        if record.ended:
            return record.ended
        if self._is_free(record, worker):
            record.owner, record.claim, record.appended = worker, record.claim + 1, 0
            self._notify(record, {"kind": "claim", "worker": worker, "start": record.claim})
            self._end_waits(record)
        if record.owner != worker:
            return _busy(record)
        return {
            "is": "claimed",
            "claim": record.claim,
            "appended": record.appended,
            "expiries": 0,
            "due": 0,
            "function": record.function,
            "arguments": record.arguments,
            "generation": record.generation,
            "attention": record.attention,
            **trace_fields(read_trace(record.start)),
            **self._journal(record, 0),
        }

    def _is_free(self, record: Record, worker: str) -> bool:
        """Return whether a worker can claim a workflow. A suspended one is free once its wait is over."""
        if record.owner or record.is_halted or self.has_run_its_rounds(record):
            return False
        return record.function in self._functions.get(worker, ()) and (
            record.suspended is None
            or self._can_lock(record)
            or any(at <= self._unix_ms() for at in record.timers.values())
            or any(child not in self.records or self.records[child].ended for child in record.suspended)
        )

    def has_run_its_rounds(self, record: Record) -> bool:
        return record.generation >= self._rounds and record.reason is None

    def _hints(self, service: str, worker: str) -> dict[str, list[str]]:
        running = [each for each in self._running() if each.service == service]
        own = (each for each in running if each.owner == worker)
        return {
            "free": [each.gid for each in running if self._is_free(each, worker)],
            "changed": [each.gid for each in own if each.is_unread or self._can_lock(each)],
        }

    # --- journals -------------------------------------------------------------------------------------------

    def _append(self, record: Record, worker: str, command: Answer) -> Answer:
        if (worker, command["claim"]) != (record.owner, record.claim):
            return _error(410, "another worker has taken the workflow over")
        self._store(record, command)
        status = command.get("status")
        if "halt" in command:
            record.is_halted = True
            return self._release(record)
        if status == "aborting" and record.reason is None:
            record.begin_rollback(command["data"])
            self._announce()  # it may have left the queue of a lock
        elif status == "failed" or (status == "succeed" and record.reason is None):
            self._announce()
            return record.end(status, record.reason or command["data"])
        elif "restart" in command and record.reason is None:
            record.restart(command["restart"]["entries"], command["data"])
            return self._release(record)
        self._end_waits(record)
        if "suspend" in command and command["seen"] == len(record.entries) and record.reason is None:
            record.suspended = command["suspend"]
            return self._release(record)
        return {"is": "appended", **self._journal(record, command["seen"])}

    def _store(self, record: Record, command: Answer) -> None:
        record.is_unread &= command["seen"] < len(record.entries)
        record.appended = command.get("number", record.appended)
        record.attention = command.get("attention", record.attention)
        record.progress = command.get("progress", record.progress)
        for entry in command.get("entries", ()):
            if entry["kind"] != "error":  # a failed attempt, which is no part of the journal
                record.entries.append(entry)
            if entry["kind"] == "timer":
                record.timers[entry["id"]] = self._unix_ms() + entry.get("after_ms", 0)
            elif entry["kind"] == "lock" and record.reason is None:
                record.locks, record.lock_wait = frozenset(json.loads(entry["name"])), entry["id"]
                record.ticket = next(self._tickets)
        for timer in command.get("dropped_timers", ()):
            record.timers.pop(timer, None)

    def _release(self, record: Record) -> Answer:
        record.owner = ""
        self._announce()
        return {"is": "released"}

    def _deliver(self, record: Record, entry: Answer) -> None:
        if record.ended or record.reason is not None:
            problem = f"did not get the {entry['kind']}: it has ended, or is being rolled back"
            raise Rejected(record.gid, f"workflow {record.gid} {problem}")
        self._fire_timers(record)
        self._notify(record, entry)

    def _end_waits(self, record: Record) -> None:
        if self._can_lock(record):
            self._notify(record, {"kind": "granted", "id": record.lock_wait, "data": str(record.ticket)})
            record.lock_wait = ""
        self._fire_timers(record)

    def _fire_timers(self, record: Record) -> None:
        now = self._unix_ms()
        for _, timer in sorted((at, timer) for timer, at in record.timers.items() if at <= now):
            del record.timers[timer]
            self._notify(record, {"kind": "fired", "id": timer})

    def _can_lock(self, record: Record) -> bool:
        return bool(record.lock_wait) and not self.ahead_of(record)

    def ahead_of(self, record: Record) -> list[str]:
        """Return the workflows that hold a key for which this one has asked, or have asked earlier."""
        earlier = (each for each in self.records.values() if each.ticket < record.ticket)
        return [each.gid for each in earlier if each.service == record.service and each.locks & record.locks]

    def _journal(self, record: Record, seen: int) -> Answer:
        journal: dict[str, Any] = {"entries": record.entries[seen:], "length": len(record.entries)}
        if record.timers:
            journal["timer_ms"] = max(0, min(record.timers.values()) - self._unix_ms())
        return journal

    def _existing(self, gid: str) -> Record:
        if gid not in self.records:
            raise Rejected(gid, f"there is no transaction {gid}")
        return self.records[gid]

    def _running(self) -> list[Record]:
        return [each for each in self.records.values() if not (each.ended or each.is_halted)]

    def _notify(self, record: Record, entry: Answer) -> None:
        record.entries.append(entry)
        record.is_unread, record.suspended = True, None
        self._announce()

    def _announce(self) -> None:
        self._changed.set()
        self._changed.clear()


def _busy(record: Record) -> Answer:
    busy: Answer = {"is": "busy", "trouble": record.attention if record.is_halted else ""}
    return {**busy, "needs_attention": True} if record.attention else busy


def _error(status: int, text: str) -> Answer:
    return {"is": "error", "status": status, "error": text, "retry": False}
