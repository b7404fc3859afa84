"""Prevents a workflow from mixing its work with that of an earlier workflow with the same id (ADR 0048).

A request may be redelivered with the same id and fingerprint but different arguments. A step's barrier (the
record of executed steps in a service's database) then reports the earlier attempt. From that point, the
remaining steps are not executed: their outcomes are looked up in their barriers, and stored with the digest
of the earlier attempt's arguments. If the worker crashes first, the barrier reports that attempt again.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Final

from ..._protocol import payload_digests, starts
from ..._protocol.entries import Entry
from ..._protocol.hints import tx_command
from ..._protocol.redeliveries import ACTION_DONE, RESTORED_PARAMETER
from ..._protocol.refusals import ID_REUSED, Refusal
from ..._protocol.state import ROLLBACK
from ...errors import Refused
from ..replay.identity import describe_step
from ..replay.scopes import Operation
from ..signals import Held
from .operator_actions import rollback_hold_error

WITH_BARRIER: Final = ("transaction", "post")
WITHOUT_BARRIER: Final = ("step", "start", "run", "send")
"""The types of steps and calls that may have side effects, but have no barrier in which to look them up."""


class Redelivery:
    """Tracks any earlier use of the workflow's id during one execution."""

    def __init__(self, gid: str, claimed: Mapping[str, Any]) -> None:
        self._gid = gid
        self._claimed = claimed
        self.earlier_digest = ""
        """The digest of a committed attempt with different arguments, or "" if none is known."""
        self._has_own_writes = False
        self._is_released = False

    def receive(self, entries: Iterable[Entry]) -> None:
        for entry in entries:
            if entry.kind == "done":
                self.earlier_digest = self.earlier_digest or entry.earlier_digest
                self._has_own_writes |= _is_known_write(entry)
            elif entry.kind == "retry" and entry.type == ROLLBACK:
                self._is_released = True

    def parameters(self, step: Operation | None, op: str) -> dict[str, str]:
        """Return the query parameters that let a barrier distinguish this use of the id from others."""
        if step and step.entry.earlier_digest and op == "action":
            return {payload_digests.PARAMETER: step.entry.earlier_digest, ACTION_DONE: "1"}
        claimed = self._claimed
        query = {name: str(claimed[key]) for key, name in starts.FOR_BARRIERS.items() if claimed.get(key)}
        if self._is_released and op == "compensate":
            query.pop(RESTORED_PARAMETER, None)
        return query

    async def attempt(self, step: Operation, call: Callable[[], Awaitable[Any]], *, is_undo: bool) -> Any:
        """Make one attempt of a step or its undo. Raises Held if that would mix the two workflows' work."""
        earlier = self.earlier_digest
        if earlier and step.entry.type in WITHOUT_BARRIER:
            raise self.held(f"{describe_step(step.entry)}, has no barrier to ask, and was not executed")
        if earlier and not is_undo:
            step.entry = step.entry._replace(earlier_digest=earlier)
        try:
            result = await call()
        except Refused as error:
            if step.entry.type not in WITH_BARRIER:
                raise
            refusal, digest = Refusal.parse(str(error)), self._claimed.get(payload_digests.FIELD, "")
            if is_undo and refusal.is_before_restore:
                raise rollback_hold_error(self._gid, f"It is waiting to compensate step {step.id}") from None
            if is_undo and refusal.is_reuse(digest):
                raise self.held(f"{describe_step(step.entry)}, was not compensated") from None
            if refusal.is_reuse(earlier):
                raise self.held(f"{describe_step(step.entry)}, may have run with the new arguments") from None
            if earlier and refusal.has_no_record:
                raise self.held(f"{describe_step(step.entry)}, was not executed by that attempt") from None
            if earlier or not (reported := refusal.earlier_digest(digest)):
                raise
            self.earlier_digest = self.earlier_digest or reported
            return await self.attempt(step, call, is_undo=is_undo)
        if not is_undo:
            self._has_own_writes |= _is_known_write(step.entry)
            if self._has_own_writes and self.earlier_digest:
                raise self.held("some steps may have run with the new arguments")
        return result

    def held(self, finding: str) -> Held:
        stop = tx_command("stop", self._gid, options="--reason TEXT")
        return Held(
            f"its {ID_REUSED} by an attempt with other arguments, whose work stands: {finding}. Finish or"
            f" undo that attempt by hand, and run `{stop}`"
        )


def _is_known_write(step: Entry) -> bool:
    """Return whether a successful step is known to write, and was not merely looked up."""
    writes = step.type == "transaction" or step.has_barrier or step.undo
    return bool(writes) and not step.earlier_digest
