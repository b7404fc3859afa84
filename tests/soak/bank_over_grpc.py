"""The participants and the initiators of `tests.soak.bank --grpc`, on plain grpcio.

The initiators do what DTM's client does: each knows one node, and repeats no request.
"""

import asyncio
import json
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any

import grpc
from grpc import StatusCode

from quorumlog import OutcomeUnknown, Refused, RolledBack, Xa, grpc_participant
from tests.coordinator.bank import ledger, transfers
from tests.coordinator.bank.audit import Order, Sent
from tests.coordinator.bank.ledger import Connection, Effect, Move
from tests.support.grpc_protos import bank, bank_services, dtm, dtm_services, request_of

METHOD = "/bank.Bank/Move"
TIMEOUT_S = 8
FRESH_CHANNEL = [("grpc.use_local_subchannel_pool", 1)]
"""Otherwise a channel would inherit the reconnect backoff of an earlier one."""


def _message(moves: Sequence[Move]) -> Any:
    return bank.Moves(accounts=[move[0] for move in moves], amounts=[move[1] for move in moves])


def _moves(message: Any) -> list[Move]:
    return [*zip(message.accounts, message.amounts, strict=True)]


def _payload(url: str, moves: Sequence[Move]) -> bytes:
    return json.dumps(moves).encode() if url.startswith("http") else _message(moves).SerializeToString()


def _query(context: Any) -> dict[str, str]:
    return {name.removeprefix("dtm-"): value for name, value in context.invocation_metadata()}


class Servicer(bank_services.BankServicer):
    """Until a given time it misbehaves at random: it fails, works or answers late, or works twice."""

    def __init__(
        self, connect: Callable[[], Connection], note: Callable[[Sent], None], misbehaves_until: float
    ) -> None:
        self._connect = connect
        self._note = note
        self._misbehaves_until = misbehaves_until

        @grpc_participant(connect)
        def in_xa(cursor: Any, request: Any, context: Any) -> None:
            query = _query(context)
            for number, move in enumerate(_moves(request)):
                ledger.work(Effect(query["gid"], query["branch_id"], query["op"], number), move)(cursor)

        self._in_xa = in_xa

    def Move(self, request: Any, context: Any) -> Any:
        query = _query(context)
        if epoch := query.get("x-quorumlog-epoch"):
            attempt = int(query["x-quorumlog-attempt"])
            self._note(Sent(query["gid"], int(epoch), query["branch_id"], query["op"], attempt))
        trouble = random.randrange(25) if time.time() < self._misbehaves_until else -1
        if trouble == 0:
            context.abort(random.choice((StatusCode.FAILED_PRECONDITION, StatusCode.INTERNAL)), "by chance")
        time.sleep(random.uniform(0, 5) * (trouble == 1))
        if query["trans_type"] == "xa":
            return self._in_xa(request, context)
        for _ in range(1 + (trouble == 2)):
            status, text = ledger.answer(self._connect, query, json.dumps(_moves(request)))
        time.sleep(random.uniform(0, 5) * (trouble == 3))
        if trouble == 4:
            context.abort(StatusCode.UNAVAILABLE, "the answer is lost")
        if status == 409:
            context.abort(StatusCode.ABORTED, text)
        return bank.Receipt()


class Initiators:
    """Each raises RolledBack, Refused or OutcomeUnknown, unless its transaction is certain to succeed."""

    def __init__(
        self, nodes: Sequence[str], banks: Sequence[Any], chance: random.Random, orders: dict[str, Order]
    ) -> None:
        self._nodes = [url.removeprefix("http://") for url in nodes]
        self._methods = {each.method: each for each in banks}
        self._both = [*self._methods, *self._methods, *(each.url for each in banks)]
        self._random = chance
        self._orders = orders

    def by_model(self) -> dict[str, Callable[[Any, str], Awaitable[None]]]:
        has_xa = all(each.server for each in self._methods.values())
        models = {"saga": self._saga, "TCC": self._tcc, "message": self._send}
        return models | ({"XA": self._xa} if has_xa else {})

    @asynccontextmanager
    async def _node(self, gid: str) -> AsyncIterator[Any]:
        try:
            async with grpc.aio.insecure_channel(self._random.choice(self._nodes), FRESH_CHANNEL) as channel:
                yield dtm_services.DtmStub(channel)
        except grpc.aio.AioRpcError as error:
            kind = RolledBack if error.code() is StatusCode.ABORTED else OutcomeUnknown
            raise kind(gid, error.details()) from None

    def _request(self, wire: Mapping[str, Any]) -> Any:
        request = request_of({**wire, "payloads": ()})
        for step, payload in zip(wire["steps"], wire["payloads"], strict=True):
            request.payloads.append(_payload(step.get("action") or step["then"], json.loads(payload)))
        return request

    async def _saga(self, _: Any, gid: str) -> None:
        wire = transfers.saga(self._random, gid, self._both).to_wire() | {"wait_result": True}
        self._orders[gid] = Order(transfers.moves(wire))
        async with self._node(gid) as node:
            await node.Submit(self._request(wire), timeout=TIMEOUT_S)

    async def _send(self, _: Any, gid: str) -> None:
        message, payer = transfers.message(self._random, gid, [*self._methods])
        self._orders[gid] = Order({"00": 1, **transfers.moves(message.to_wire())})
        request = self._request(message.to_wire())
        async with self._node(gid) as node:
            await node.Prepare(request, timeout=TIMEOUT_S)
            try:
                await asyncio.to_thread(ledger.commit, self._methods[payer.url].connect, gid, payer.moves)
            except Refused:
                await node.Abort(request, timeout=TIMEOUT_S)
                raise
            except Exception as error:
                raise OutcomeUnknown(gid, "the database of the payer is down") from error
            if self._random.random() < 0.8:  # otherwise the check-back finds the commit
                await node.Submit(request, timeout=TIMEOUT_S)

    async def _tcc(self, _: Any, gid: str) -> None:
        tcc, steps = transfers.tcc(self._random, gid, [*self._methods])
        await self._two_phases(tcc.to_wire(), "try", steps)

    async def _xa(self, _: Any, gid: str) -> None:
        amount, account = self._random.randint(1, 30), self._random.randrange(ledger.ACCOUNTS, 30)
        urls = self._random.sample([*self._methods], 2)
        steps = sorted(zip(urls, ([(account, amount)], [(account, -amount)]), strict=True))
        await self._two_phases(
            Xa(gid=gid, timeout_to_fail_s=10, retry_interval_s=1).to_wire(), "action", steps
        )

    async def _two_phases(
        self, wire: dict[str, Any], op: str, steps: Sequence[tuple[str, list[Move]]]
    ) -> None:
        gid, model, request = wire["gid"], wire["trans_type"], request_of(wire)
        self._orders[gid] = Order({f"{n:02}": len(moves) for n, (_, moves) in enumerate(steps, 1)})
        async with self._node(gid) as node:
            await node.Prepare(request, timeout=TIMEOUT_S)
            for number, (url, moves) in enumerate(steps, 1):
                ids = {"gid": gid, "trans_type": model, "branch_id": f"{number:02}", "op": op}
                if model == "tcc":
                    urls = {"confirm": url, "cancel": url}
                    branch = dtm.Branch(id=gid, type=model, branch=ids["branch_id"], data=urls)
                    branch.payload = _payload(url, moves)
                    await node.RegisterBranch(branch, timeout=TIMEOUT_S)
                if not await _votes_yes(url, ids | {"phase2_url": url}, moves):
                    await node.Abort(request, timeout=TIMEOUT_S)
                    raise RolledBack(gid, "a first phase has not succeeded")
            await node.Submit(request, timeout=TIMEOUT_S)


async def _votes_yes(url: str, ids: Mapping[str, str], moves: Sequence[Move]) -> bool:
    metadata = [(f"dtm-{name}", value) for name, value in ids.items()]
    with suppress(grpc.aio.AioRpcError):
        async with grpc.aio.insecure_channel(url.removesuffix(METHOD), FRESH_CHANNEL) as channel:
            await bank_services.BankStub(channel).Move(_message(moves), metadata=metadata, timeout=3)
            return True
    return False
