"""Runs calls of every kind through one failover, and compares their answers with the new primary's ledger.

Each call's work is an entry in the ledger. The test plays the coordinator, which retries a call until it gets
a final answer. Only `run.transaction` runs in a real workflow, which retries by itself.

    1. The standby lags, and acknowledges the requests in `Call.acknowledged`.
    2. It is cut off. The requests in `Call.unreplicated` commit without it, and their responses are lost.
    3. All calls are sent, on all routes, and wait for the standby.
    4. The fault happens. Calls that fail are retried once, on the same primary.
    5. That primary is killed, and the standby is promoted. A switchover has done this in its own way.
    6. Calls are retried until each has its answer. Then the request in `Answer.then` follows.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from quorumlog import Response, Retry, Run, Workflows, answer_call, answer_check_back
from tests.library.databases.shop import query_of, sql
from tests.support.servers.poolers import Pooler
from tests.support.servers.replication import Pair, wait_until

UNKNOWN: Final = 500
"""Stands for every status and exception that leaves the outcome open."""
WORKFLOW: Final = "run.transaction"
ATTEMPTS_MAX: Final = 30
"""On a healthy primary. Each connection that a pool has kept to the former one can fail an attempt."""


class Answer(NamedTuple):
    """What an answer promises."""

    ledger: str
    """The operations that are in the ledger in the end, each exactly once."""
    then: str = ""
    """A request that follows after the failover: the decision, or an action that arrives too late."""


class Call(NamedTuple):
    """A request is an operation, or "check" and an operation for its check-back."""

    kind: str
    request: str
    answers: Mapping[int, Answer]
    """The statuses that may be final. The call is retried unless UNKNOWN is one of them."""
    acknowledged: str = ""
    unreplicated: str = ""


def send(source: Any, kind: str, request: str, gid: str) -> Response:
    op = request.removeprefix("check ")
    query = query_of(op, gid, kind) | ({"branch_id": "00"} if op == "msg" else {})
    if op != request:
        return answer_check_back(source, query)
    return answer_call(source, lambda handle, payload: book(handle, gid, op), query, b"")


def book(handle: Any, gid: str, op: str) -> None:
    sql(f"INSERT INTO ledger VALUES ('{gid}', '{op}')")(handle)  # noqa: S608


def ledger(pair: Pair, gid: str) -> list[str]:
    return sorted(op for its_gid, op in pair.primary.execute("SELECT gid, op FROM ledger") if its_gid == gid)


@dataclass
class Caller:
    """Makes one call on one route, and keeps what it was told."""

    gid: str
    call: Call
    source: Any
    coordinator_url: str
    attempt: asyncio.Task[Response] | None = None
    last_response: Response | None = None
    """The response to `Answer.then`."""

    @property
    def is_waiting(self) -> bool:
        return self.attempt is not None and not self.attempt.done()

    @property
    def response(self) -> Response:
        assert self.attempt is not None
        return self.attempt.result()

    def try_again(self) -> None:
        """Start an attempt, unless one is running or the call has its final answer."""
        if self.attempt is None or not (self.is_waiting or self._is_final()):
            is_workflow = self.call.kind == WORKFLOW
            self.attempt = asyncio.create_task(self._run() if is_workflow else self.send(self.call.request))

    async def finish(self) -> None:
        for _ in range(ATTEMPTS_MAX):
            self.try_again()
            assert self.attempt is not None
            await self.attempt
        if (answer := self.call.answers.get(self.response.status)) and answer.then:
            self.last_response = await self.insist(answer.then)

    async def send(self, request: str) -> Response:
        try:
            response = await asyncio.to_thread(send, self.source, self.call.kind, request, self.gid)
        except Exception as error:  # as a web framework does
            return Response(UNKNOWN, repr(error))
        return response._replace(status=min(response.status, UNKNOWN))

    async def insist(self, request: str) -> Response:
        for _ in range(ATTEMPTS_MAX):
            if (response := await self.send(request)).status != UNKNOWN:
                return response
        raise AssertionError(f"{self.gid}: {request} fails on a healthy primary: {response.body}")

    def broken_promise(self, pair: Pair) -> str:
        """Return how the database contradicts the answer; "" if it does not."""
        answer, found = self.call.answers.get(self.response.status), ledger(pair, self.gid)
        is_prepared = f"{self.gid}-01" in pair.primary.prepared()
        if answer is not None and found == sorted(answer.ledger.split()) and not is_prepared:
            return ""
        told = [response[:2] for response in (self.response, self.last_response) if response]
        return f"was told {told}, but the ledger has {found}" + ", and it is still prepared" * is_prepared

    def _is_final(self) -> bool:
        return self.response.status != UNKNOWN or UNKNOWN in self.call.answers

    async def _run(self) -> Response:
        flows = Workflows(self.gid, self.coordinator_url)

        def pay(handle: Any) -> None:
            book(handle, self.gid, self.call.request)

        @flows.workflow
        async def order(run: Run) -> None:
            await run.transaction(self.source, pay, retry=Retry(first_s=0.1, max_s=0.5))

        async with flows:
            await order.run(self.gid)
        return Response(200, "")


async def run_through_failover(
    pair: Pair, poolers: Iterable[Pooler], callers: list[Caller], fault: Callable[[], object]
) -> None:
    old = pair.primary
    await _set_up(pair, callers)
    await _attempt(pair, callers)
    assert pair.waiting(), "no commit waits for the standby"
    # Nothing shows when an attempt of a workflow has failed, so from here on they are not waited for.
    requests = [caller for caller in callers if caller.call.kind != WORKFLOW]
    await asyncio.to_thread(fault)
    if pair.primary is old:
        await _settle(pair, requests)
        await _attempt(pair, requests)
        await asyncio.to_thread(pair.fail_over)
    for pooler in poolers:
        await asyncio.to_thread(pooler.follow, pair.primary)
    await asyncio.gather(*(caller.finish() for caller in callers))


async def _set_up(pair: Pair, callers: list[Caller]) -> None:
    pair.catch_up()
    pair.lag()
    for caller in callers:
        if caller.call.acknowledged:
            assert (await caller.insist(caller.call.acknowledged)).status == 200
    pair.cut()
    pair.set_synchronous(False)  # which leaves the same as a wait that was interrupted
    for caller in callers:
        if caller.call.unreplicated:
            assert (await caller.insist(caller.call.unreplicated)).status == 200
    pair.set_synchronous(True)


async def _attempt(pair: Pair, callers: list[Caller]) -> None:
    for caller in callers:
        caller.try_again()
    await _settle(pair, callers)


async def _settle(pair: Pair, callers: list[Caller]) -> None:
    """Wait until each attempt has ended, or waits for the standby."""

    def is_settled() -> bool:
        running = sum(caller.is_waiting for caller in callers)
        return not running or (pair.primary.is_running and len(pair.waiting()) >= running)

    await asyncio.to_thread(wait_until, is_settled)
