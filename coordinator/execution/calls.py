"""Makes the calls of one transaction to its participants, and collects their results.

Each call owns its concurrency slot, its connection and its timeout, and releases them when it ends.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from coordinator.dependencies import Dependencies
from coordinator.execution import redeliveries
from coordinator.execution.membership import Epoch
from coordinator.participants.admission import Slot
from coordinator.participants.protocol import Answer, Request
from coordinator.participants.target import address_of, parse_url
from coordinator.payloads import MissingResult, fill_in_results
from coordinator.transaction import Call, CallKey, CallStatus, Result, Transaction
from quorumlog._protocol import missing_records
from quorumlog._protocol.answers import NEVER_CAME
from quorumlog._protocol.payload_digests import branch_digests
from quorumlog._protocol.trace_context import with_trace

REQUEST_TIMEOUT_S: Final = 3
"""DTM's default."""
RESULTS_MAX: Final = 36
"""The maximum number of results per write. Each changes up to three keys, and etcd allows 128 changes."""
BODIES_CHARACTERS_MAX: Final = 400_000
"""The limit on response text per write. The store accepts 1.5 MiB, and a character may take three bytes."""


class EpochLost(Exception):
    """This executor has been fenced: it is no longer in the executor registry."""


class EndedAttempt(NamedTuple):
    key: CallKey
    number: int
    started_unix_ms: int
    answer: Answer


class _Call(NamedTuple):
    number: int
    started_unix_ms: int
    answer: asyncio.Task[Answer]


class Calls:
    """Tracks a transaction's in-flight calls."""

    def __init__(self, deps: Dependencies, epoch: Epoch, notify: Callable[[], None]) -> None:
        """`notify` is called whenever a call ends."""
        self._deps = deps
        self._epoch = epoch
        self._notify = notify
        self._calls: dict[CallKey, _Call] = {}

    def __contains__(self, key: CallKey) -> bool:
        return key in self._calls

    def __len__(self) -> int:
        return len(self._calls)

    def begin(self, transaction: Transaction, slots: Mapping[CallKey, Slot]) -> None:
        """Start these calls in the background. Each releases its slot when it ends."""
        for key, slot in slots.items():
            answer = asyncio.create_task(self._call(transaction, key, slot))
            answer.add_done_callback(partial(self._on_call_done, slot))
            self._calls[key] = _Call(transaction.call(key).number, self._deps.unix_ms(), answer)

    async def make(self, transaction: Transaction, key: CallKey, slot: Slot) -> EndedAttempt:
        number, started_unix_ms = transaction.calls[key].number, self._deps.unix_ms()
        try:
            return EndedAttempt(key, number, started_unix_ms, await self._call(transaction, key, slot))
        except BaseException:
            slot.release()
            raise

    def collect(self, unsaved: Sequence[EndedAttempt]) -> list[EndedAttempt]:
        """Return the calls that ended since the last collection, as many as fit in one write together with
        `unsaved`.

        Re-raises a call's exception. That call still counts as in flight, since its result is unknown.
        """
        ended: list[EndedAttempt] = []
        for key, call in [(key, call) for key, call in self._calls.items() if call.answer.done()]:
            if is_full([*unsaved, *ended]):
                self._notify()  # the rest is collected after the write
                break
            answer = self._lost_answer(call) if call.answer.cancelled() else call.answer.result()
            ended.append(EndedAttempt(key, call.number, call.started_unix_ms, answer))
            del self._calls[key]
        return ended

    def cancel(self) -> None:
        """Cancel all calls. Their participants may have executed them, or may still do so."""
        for call in self._calls.values():
            call.answer.cancel()

    def _lost_answer(self, call: _Call) -> Answer:
        took_ms = self._deps.unix_ms() - call.started_unix_ms
        return Answer(Result.LOST, None, "this node was stopped during the call", took_ms, "")

    def _on_call_done(self, slot: Slot, _: asyncio.Task[Answer]) -> None:
        slot.release()  # no-op if the call released it with its result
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
        check_back, now_s = _check_back_url(transaction, key), asyncio.get_running_loop().time
        deadline_s = now_s() + timeout_s
        answer, is_from_other_address = await self._send(request, check_back if request.attempt > 1 else None)
        was_sent = answer.was_sent
        if answer.was_stale and check_back is not None and (left_s := deadline_s - now_s()) > 0:
            # The connection was stale, which says nothing about the participant, so retry immediately.
            request = replace(request, timeout_s=left_s, needs_new_connection=True)
            answer, is_from_other_address = await self._send(request, check_back)
        answer.digest = request.digest
        self._deps.metrics.calls[answer.result] += 1
        slot.release(None if is_from_other_address else answer, timeout_s)
        answer.was_sent |= was_sent
        return answer

    async def _send(self, request: Request, check_back: str | None) -> tuple[Answer, bool]:
        """Send the request. If `check_back` is given, query that URL first, and send the request only if the
        participant has seen no earlier attempt. Return the answer, and whether it came from an address other
        than the request's."""
        if check_back is not None:
            answer = await self._check_back(request, check_back)
            if (answer.status, answer.detail) != (404, NEVER_CAME):
                return answer, address_of(check_back) != address_of(request.url)
            request = replace(request, timeout_s=request.timeout_s - answer.duration_ms / 1000)
        return await self._deps.participants.call(request), False

    async def _check_back(self, request: Request, check_back: str) -> Answer:
        """Ask the participant for the result of earlier attempts, within half of the call's timeout."""
        timeout_s = request.timeout_s / 2
        check_back_request = replace(
            request, url=check_back, payload="", protocol="", timeout_s=timeout_s, is_idempotent=True
        )
        return await self._deps.participants.call(check_back_request)

    def _request(self, transaction: Transaction, key: CallKey, timeout_s: int) -> Request:
        branch = transaction.branch(key.branch_id)
        payload = branch.payload if branch else ""
        if transaction.options.passes_results and isinstance(payload, str):
            results, is_undo = transaction.results, key.op == "compensate"
            payload = fill_in_results(payload, results, own=key.branch_id, is_compensation=is_undo)
        digest, times = transaction.payload_digest, transaction.payload_times
        if digest and transaction.model == "tcc":
            digest, times = branch_digests(transaction.gid, payload)
        request = Request(  # keyword arguments would take twice as long
            transaction.url(key),
            transaction.gid,
            transaction.model,
            key.branch_id,
            key.op,
            payload,
            with_trace(transaction.options.branch_headers, transaction.trace),
            timeout_s,
            self._epoch.number,
            transaction.calls[key].attempts,
            transaction.protocol,
            digest,
            transaction.fingerprint_hash,
        )
        request.is_idempotent = not (branch and branch.check_back)
        # Retry a non-idempotent call on a new connection. If the retry failed on a stale connection, the
        # check-back that follows could report the refusal of an earlier attempt.
        request.needs_new_connection = request.attempt > 1 and not request.is_idempotent
        redeliveries.add_parameters(request, transaction, times)
        if key.op == "compensate":
            _describe_action(
                request, transaction.call(CallKey(key.branch_id, "action")), transaction.calls[key]
            )
        return request


def _describe_action(request: Request, action: Call, compensation: Call) -> None:
    """Tell a compensation's barrier whether its action is done, and whether the participant has said so."""
    request.is_action_done = action.status is CallStatus.SUCCEED
    if request.is_action_done and action.has_run:
        answer = compensation.answer and missing_records.answer_to(compensation.question, compensation.answer)
        no_record = {missing_records.PARAMETER: answer or missing_records.ASK}
        request.extra_parameters = {**(request.extra_parameters or {}), **no_record}


def _check_back_url(transaction: Transaction, key: CallKey) -> str | None:
    """Return the URL at which to ask for the result of a call's earlier attempts. Return None if the branch
    has no check-back, or the last attempt was refused."""
    branch = transaction.branch(key.branch_id)
    if branch is None or not branch.check_back or transaction.call(key).last_result is Result.REFUSED:
        return None
    if key in transaction.redirects:  # the check-back follows the redirect
        check_back_url, old = parse_url(branch.check_back).url, address_of(branch.urls[key.op])
        if address_of(check_back_url) == old:
            return address_of(transaction.redirects[key]) + check_back_url.removeprefix(old)
    return branch.check_back


def is_full(ended: Sequence[EndedAttempt]) -> bool:
    return len(ended) >= RESULTS_MAX or sum(len(each.answer.body) for each in ended) > BODIES_CHARACTERS_MAX


def request_timeout_s(transaction: Transaction) -> int:
    return transaction.options.request_timeout_s or REQUEST_TIMEOUT_S
