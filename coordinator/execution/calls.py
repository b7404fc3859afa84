"""Makes the calls of one transaction to its participants, and collects how they end.

Each call owns its slot, its connection and its time-out, and all of them end with it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from random import Random
from typing import Final, NamedTuple, Protocol

from coordinator.clock import Clock
from coordinator.counts import Counts
from coordinator.participants import Admission, Answer, Request, Slot, address_of
from coordinator.participants.target import parse_url
from coordinator.payloads import MissingResult, fill_in_results
from coordinator.storage.kv import KV
from coordinator.transaction import CallKey, Result, Transaction
from quorumlog.answers import NEVER_CAME

REQUEST_TIMEOUT_S: Final = 3
"""DTM's default."""
ENDED_MAX: Final = 36
"""Calls whose ends are stored in one write. Each of them changes up to three keys, and etcd allows 128."""
BODIES_CHARACTERS_MAX: Final = 400_000
"""Limit for the answers in one write. The store accepts 1.5 MiB, and a character may take three bytes."""


class EpochLost(Exception):
    """This node is no longer on the roll of the executors."""


class Epoch(Protocol):
    """The right to call participants. It ends when this node is struck off the roll."""

    @property
    def owner(self) -> int:
        """The number of this executor, which its transactions have."""
        ...

    @property
    def number(self) -> int:
        """Larger after each change of the roll."""
        ...

    @property
    def revision(self) -> int:
        """The revision of the roll. Each write depends on it."""
        ...

    def is_registered(self, owner: int) -> bool:
        """Return whether this executor is on the roll."""
        ...

    @property
    def is_lost(self) -> bool: ...

    @property
    def is_ending(self) -> bool:
        """Whether this member is stopping: calls under way are finished, and no new ones begin."""
        ...


class Participants(Protocol):
    async def call(self, request: Request) -> Answer: ...


@dataclass(frozen=True, slots=True)
class Tools:
    """What all transactions of a node share."""

    kv: KV
    clock: Clock
    participants: Participants
    admission: Admission
    random: Random
    unix_ms: Callable[[], int]
    node: str
    """The name of this member, for the timeline."""
    counts: Counts = field(default_factory=Counts)


class EndedAttempt(NamedTuple):
    """An attempt that has ended, and its answer."""

    key: CallKey
    number: int
    started_unix_ms: int
    answer: Answer


class _Call(NamedTuple):
    """A call under way."""

    number: int
    started_unix_ms: int
    answer: asyncio.Task[Answer]


class Calls:
    """The calls under way."""

    def __init__(self, tools: Tools, epoch: Epoch, notify: Callable[[], None]) -> None:
        """`tell` is called whenever a call has ended."""
        self._tools = tools
        self._epoch = epoch
        self._notify = notify
        self._calls: dict[CallKey, _Call] = {}

    def __contains__(self, key: CallKey) -> bool:
        return key in self._calls

    def __len__(self) -> int:
        return len(self._calls)

    def begin(self, transaction: Transaction, slots: Mapping[CallKey, Slot]) -> None:
        """Make these calls, and give their slots back when they have ended."""
        for key, slot in slots.items():
            answer = asyncio.create_task(self._call(transaction, key, slot))
            answer.add_done_callback(partial(self._ended, slot))
            self._calls[key] = _Call(transaction.call(key).number, self._tools.unix_ms(), answer)

    async def make(self, transaction: Transaction, key: CallKey, slot: Slot) -> EndedAttempt:
        """Make a call, and return how it ended."""
        number, started_unix_ms = transaction.calls[key].number, self._tools.unix_ms()
        try:
            return EndedAttempt(key, number, started_unix_ms, await self._call(transaction, key, slot))
        except BaseException:
            slot.release()
            raise

    def collect(self, unsaved: Sequence[EndedAttempt]) -> list[EndedAttempt]:
        """Return the calls that have ended since the last time, as far as one write can store them together
        with those that are still `unsaved`.

        Raises what a call has raised. That call stays among those under way: nobody knows how it ended.
        """
        ended: list[EndedAttempt] = []
        for key, call in [(key, call) for key, call in self._calls.items() if call.answer.done()]:
            if is_full([*unsaved, *ended]):
                self._notify()  # there is more
                break
            answer = self._lost(call) if call.answer.cancelled() else call.answer.result()
            ended.append(EndedAttempt(key, call.number, call.started_unix_ms, answer))
            del self._calls[key]
        return ended

    def cancel(self) -> None:
        """End all calls. Their participants may have done them, or may still do so."""
        for call in self._calls.values():
            call.answer.cancel()

    def _lost(self, call: _Call) -> Answer:
        took_ms = self._tools.unix_ms() - call.started_unix_ms
        return Answer(Result.LOST, None, "this node was stopped during the call", took_ms, "")

    def _ended(self, slot: Slot, _: asyncio.Task[Answer]) -> None:
        slot.release()  # if the call has not done so with its result
        self._notify()

    async def _call(self, transaction: Transaction, key: CallKey, slot: Slot) -> Answer:
        if self._epoch.is_lost:
            raise EpochLost
        timeout_s = request_timeout_s(transaction)
        try:
            request = self._request(transaction, key, timeout_s)
        except MissingResult as error:
            slot.release()
            return Answer(Result.REFUSED, None, str(error), 0, "")
        answer, is_from_elsewhere = None, False
        if request.attempt > 1 and (check_back := _check_back_url(transaction, key)) is not None:
            answer = await self._check_back(request, check_back)
            is_from_elsewhere = address_of(check_back) != address_of(request.url)
            if (answer.status, answer.detail) == (404, NEVER_CAME):
                request = replace(request, timeout_s=timeout_s - answer.duration_ms / 1000)
                answer, is_from_elsewhere = None, False
        answer = answer or await self._tools.participants.call(request)
        self._tools.counts.calls[answer.result] += 1
        slot.release(None if is_from_elsewhere else answer, timeout_s)
        return answer

    async def _check_back(self, request: Request, check_back: str) -> Answer:
        """Ask what became of earlier attempts of a call. At least half of its time is left for the call."""
        timeout_s = request.timeout_s / 2
        question = replace(request, url=check_back, payload="", protocol="", timeout_s=timeout_s)
        return await self._tools.participants.call(question)

    def _request(self, transaction: Transaction, key: CallKey, timeout_s: int) -> Request:
        branch = transaction.branch(key.branch_id)
        payload = branch.payload if branch else ""
        if transaction.options.passes_results:
            results, is_undone = transaction.results, key.op == "compensate"
            payload = fill_in_results(payload, results, own=key.branch_id, is_compensation=is_undone)
        return Request(  # with keywords, this would take twice as long
            transaction.url(key),
            transaction.gid,
            transaction.model,
            key.branch_id,
            key.op,
            payload,
            transaction.options.branch_headers,
            timeout_s,
            self._epoch.number,
            transaction.calls[key].attempts,
            transaction.protocol,
        )


def _check_back_url(transaction: Transaction, key: CallKey) -> str | None:
    """Return where to ask what became of the earlier attempts of a call; None if the last one was refused, or
    if nobody can be asked."""
    branch = transaction.branch(key.branch_id)
    if branch is None or not branch.check_back or transaction.call(key).last_result is Result.REFUSED:
        return None
    if key in transaction.redirects:  # the service has moved, and its check-back with it
        asked, old = parse_url(branch.check_back).url, address_of(branch.urls[key.op])
        if address_of(asked) == old:
            return address_of(transaction.redirects[key]) + asked.removeprefix(old)
    return branch.check_back


def is_full(ended: Sequence[EndedAttempt]) -> bool:
    """Return whether a write cannot store the ends of more calls than these."""
    return len(ended) >= ENDED_MAX or sum(len(each.answer.body) for each in ended) > BODIES_CHARACTERS_MAX


def request_timeout_s(transaction: Transaction) -> int:
    return transaction.options.request_timeout_s or REQUEST_TIMEOUT_S
