# Begins transactions, and learns how they end.
#
# `SyncCoordinator` does the same without an event loop.

from __future__ import annotations

import logging
import os
import re
import warnings
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from typing import Any, ClassVar, Final, NamedTuple, Self, TypeVar
from urllib.parse import urlsplit

from .barrier import Barrier, Json
from .databases import Source, Work
from .errors import (
    OutcomeUnknown,
    Refused,
    Rejected,
    RolledBack,
    RollingBack,
    Stopped,
    TransactionError,
    Unavailable,
)
from .io import BlockingIo, Io, LoopIo, run, run_alone
from .nodes import Nodes, content_of, message_of
from .transactions import Message, Saga, Tcc, Transaction, Xa
from .tries import Branches, FirstPhase, SyncBranches, SyncTries, Tries

Phase = TypeVar("Phase", bound=FirstPhase)

URLS_VARIABLE: Final = "QUORUMLOG_COORDINATOR"
TOKEN_VARIABLE: Final = "QUORUMLOG_COORDINATOR_TOKEN"  # noqa: S105 - the name of the variable
DEFAULT_URLS: Final = "http://127.0.0.1:36789,http://127.0.0.1:36799,http://127.0.0.1:36809"
"""The nodes of `quorumlog cluster start`."""
TIMEOUT_S: Final = 30.0

_DECISION: Final = re.compile(r"current status '(\w+)'(?: \((.*)\))?, transaction \S+ cannot be", re.S)
"""What older nodes answer to a request that comes after the transaction was rolled back. Newer ones also have
the fields `status` and `rollback_reason`."""
_GOES_BACK: Final = {"aborting": RollingBack, "failed": RolledBack}

logger = logging.getLogger("quorumlog.client")


class Found(NamedTuple):
    """The state of a transaction."""

    status: str
    """One of prepared, submitted, aborting, succeed and failed."""
    rollback_reason: str


class Coordinator:
    """A client of the coordinator. Its methods raise the errors of `quorumlog.errors`.

    All requests of a service can share it. Close it at the end, or use it with `async with`.
    """

    _io: ClassVar[Io] = LoopIo()

    def __init__(
        self,
        urls: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        timeout_s: float = TIMEOUT_S,
    ) -> None:
        """`urls` are the addresses of its nodes, as a list or separated by commas. Missing values come from
        the environment variables QUORUMLOG_COORDINATOR and QUORUMLOG_COORDINATOR_TOKEN.

        `timeout_s` is the time for each request, including all its repetitions. If no node runs, requests
        fail after five seconds, and then at once. Raises ValueError.
        """
        self._nodes = nodes_at(self._io, urls, token, timeout_s)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the connections."""
        await self._nodes.close()

    async def submit(self, saga: Saga) -> None:
        """Submit a saga without waiting for its end. The coordinator will finish it."""
        await self._post("submit", saga.to_wire())

    async def run(self, saga: Saga | Message) -> None:
        """Submit a saga, and wait until all its steps are done. Raises RolledBack if a step was refused, or
        RollingBack if that takes longer to undo than a few seconds. `saga` may also be a message that depends
        on no transaction of yours."""
        await self._post("submit", saga.to_wire() | {"wait_result": True})

    @asynccontextmanager
    async def tcc(self, transaction: Tcc | None = None) -> AsyncIterator[Tries]:
        """Confirm at the end of the block what was tried in it; cancel it if the block raises anything.

        async with coordinator.tcc() as tries:
            seat = await tries.call(reserve_url, book_url, release_url, {"flight": "LH1"})
        """
        transaction = transaction or Tcc()
        async with self._decided(transaction, Tries(transaction, self._nodes, self.register)) as tries:
            yield tries

    @asynccontextmanager
    async def xa(self, transaction: Xa | None = None) -> AsyncIterator[Branches]:
        """Commit at the end of the block what databases have prepared in it; roll it back if the block raises
        anything.

        async with coordinator.xa() as branches:
            await branches.call("http://127.0.0.1:8081/take", {"count": 3})
        """
        transaction = transaction or Xa()
        async with self._decided(transaction, Branches(transaction, self._nodes)) as branches:
            yield branches

    @asynccontextmanager
    async def _decided(self, transaction: Tcc | Xa, phase: Phase) -> AsyncIterator[Phase]:
        # Submit a transaction if all participants promise their part in the block; else abort it.
        await self._post("prepare", transaction.to_wire())
        try:
            yield phase
            if phase.open:  # the block did not wait for an answer, or did not care
                raise RollingBack(transaction.gid, ", ".join(one.reason for one in phase.open.values()))
        except BaseException as error:
            await self._abort(transaction, error, ", ".join(one.for_operators for one in phase.open.values()))
            raise
        await self._post("submit", transaction.to_wire())

    async def register(self, branch: Mapping[str, str]) -> None:
        """Tell the coordinator about a branch of a TCC or an XA transaction."""
        await self._post("registerBranch", branch)

    async def send(self, message: Message, connect: Source, work: Work) -> Json:
        """Run `work` in a transaction of your own database, and deliver `message` if that commits.

        Returns the answer of `work`. If this raises, nothing was committed, and nothing will be delivered.
        There is one exception: if the database does not answer, or you are cancelled, the coordinator has
        to check back.
        """
        await self._post("prepare", message.to_wire())

        def commit() -> Json:
            return Barrier(message.gid, message.KIND, "00", "msg").call(connect, work)

        def was_committed() -> Any:
            return Barrier(message.gid, message.KIND, "00", "msg").was_committed(connect)

        try:
            answer = await self._io.call(commit)
        except Exception as error:
            # If the connection breaks during the commit, it is unknown whether it succeeded.
            if not await self._io.call(was_committed):
                await self._abort(message, error)
                raise
            answer = await self._io.call(commit)
        try:
            await self._post("submit", message.to_wire())
        except (Unavailable, OutcomeUnknown):
            logger.warning("message %s: delivered only after the coordinator has checked back", message.gid)
        return answer

    async def find(self, gid: str) -> Found | None:
        """Return the state of a transaction; None if the coordinator does not know it."""
        reply = await self._nodes.get("query", gid)
        if reply.status != 200:
            raise Rejected(gid, f"{reply.status}: {message_of(reply)}")
        found = content_of(reply)["transaction"]
        return found and Found(found["status"], found.get("rollback_reason", ""))

    async def _post(self, path: str, body: Mapping[str, Any]) -> None:
        reply = await self._nodes.post(path, body)
        if reply.status == 200:
            if '"warnings"' in reply.text:
                for text in content_of(reply)["warnings"]:
                    warnings.warn(text, stacklevel=2)
            return
        content, text = content_of(reply), message_of(reply)
        if reply.status == 409 and not (isinstance(content, dict) and content.get("reason") == "id_taken"):
            if isinstance(content, dict) and "status" in content:
                status, reason = str(content["status"]), content.get("rollback_reason")
            elif decision := _DECISION.match(text):
                status, reason = decision.groups()
            else:
                status, reason = "failed" if "wait_result" in body else "", text
            if isinstance(content, dict) and content.get("stopped"):
                raise Stopped(body["gid"], reason or "by an operator")
            if status in _GOES_BACK:
                raise _GOES_BACK[status](body["gid"], reason or f"its status was {status}")
        raise Rejected(body["gid"], f"{reply.status}: {text}")

    async def _abort(self, transaction: Transaction, error: BaseException, refusals: str = "") -> None:
        # Roll a prepared transaction back because of `error`, which the caller raises afterwards.
        reason = type(error).__name__  # the text may have values in it that not everybody should see
        if isinstance(error, RolledBack):
            reason = refusals or error.reason
        elif isinstance(error, Refused):
            reason = str(error)
        body = {"gid": transaction.gid, "trans_type": transaction.KIND, "rollback_reason": reason}
        try:
            await self._post("abort", body)
        except TransactionError as problem:
            error.add_note(f"The coordinator rolls back by itself, after its time-out. Telling it: {problem}")


class BlockingCoordinator(Coordinator):
    """Its coroutines block, and never suspend."""

    _io = BlockingIo()


class SyncCoordinator:
    """`Coordinator` for programs without an event loop, with the same methods. Threads may share it."""

    def __init__(
        self,
        urls: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        timeout_s: float = TIMEOUT_S,
    ) -> None:
        self._coordinator = BlockingCoordinator(urls, token=token, timeout_s=timeout_s)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections."""
        run(self._coordinator.close())

    def submit(self, saga: Saga) -> None:
        """See `Coordinator.submit`."""
        run_alone(self._coordinator.submit(saga))

    def run(self, saga: Saga) -> None:
        """See `Coordinator.run`."""
        run_alone(self._coordinator.run(saga))

    @contextmanager
    def tcc(self, transaction: Tcc | None = None) -> Iterator[SyncTries]:
        """See `Coordinator.tcc`."""
        with _blocking(self._coordinator.tcc(transaction)) as tries:
            yield SyncTries(tries)

    @contextmanager
    def xa(self, transaction: Xa | None = None) -> Iterator[SyncBranches]:
        """See `Coordinator.xa`."""
        with _blocking(self._coordinator.xa(transaction)) as branches:
            yield SyncBranches(branches)

    def send(self, message: Message, connect: Source, work: Work) -> Json:
        """See `Coordinator.send`."""
        return run_alone(self._coordinator.send(message, connect, work))

    def find(self, gid: str) -> Found | None:
        """See `Coordinator.find`."""
        return run_alone(self._coordinator.find(gid))


@contextmanager
def _blocking(block: AbstractAsyncContextManager[Phase]) -> Iterator[Phase]:
    # Return an `async with` block that never suspends as a `with` block.
    phase = run_alone(block.__aenter__())
    try:
        yield phase
    except BaseException as error:
        run_alone(block.__aexit__(type(error), error, error.__traceback__))
        raise
    run_alone(block.__aexit__(None, None, None))


def run_sync(saga: Saga, urls: str | Sequence[str] | None = None, *, timeout_s: float = TIMEOUT_S) -> None:
    """Run one saga as `SyncCoordinator.run` does."""
    with SyncCoordinator(urls, timeout_s=timeout_s) as coordinator:
        coordinator.run(saga)


def nodes_at(io: Io, urls: str | Sequence[str] | None, token: str | None, timeout_s: float) -> Nodes:
    # Return the nodes that a service means with these settings. Raises ValueError.
    if timeout_s <= 0:
        raise ValueError("timeout_s must be more than 0")
    found = parse_urls(urls or os.environ.get(URLS_VARIABLE, "").strip() or DEFAULT_URLS)
    token = (os.environ.get(TOKEN_VARIABLE, "") if token is None else token).strip()
    return Nodes(io, found, token, timeout_s)


def parse_urls(given: str | Sequence[str]) -> list[str]:
    # Parse URLs in a list, or separated by commas. Raises ValueError.
    urls = [url.strip().rstrip("/") for url in (given.split(",") if isinstance(given, str) else given)]
    urls = list(filter(None, urls))
    if not urls:
        raise ValueError("no address of the coordinator is given")
    for number, url in enumerate(urls, 1):
        parts = urlsplit(url)
        if parts.scheme not in ("http", "https") or not parts.hostname or url.count("/") != 2 or "@" in url:
            # Do not show it: it may have a password.
            raise ValueError(f"address {number} of the coordinator is not like http://127.0.0.1:36789")
    return urls
