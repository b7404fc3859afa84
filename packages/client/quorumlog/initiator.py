"""The client that an initiator uses to start transactions and get their outcomes.

`Coordinator` is for asyncio, and `SyncCoordinator` for all other programs.
"""

import logging
import os
import re
import sys
import warnings
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import Any, ClassVar, Final, NamedTuple, Self
from urllib.parse import urlsplit

from ._protocol import fingerprints, payload_digests, redeliveries
from ._protocol.headers import check_headers, given_headers
from ._protocol.signing import Secrets, configured_keys
from .acks import Ack, read_ack
from .barrier import Barrier, IdReused, Json
from .cancellation import despite_cancellation
from .databases import Source, Work, use
from .errors import (
    AlreadyCommitted,
    OnlyPrepared,
    OutcomeUnknown,
    PolicyUnmet,
    Refused,
    Rejected,
    RolledBack,
    RollingBack,
    Stopped,
    TransactionError,
    Unavailable,
    find_refusals,
)
from .http import Reply
from .io import BlockingIo, Io, LoopIo, run, run_outside_loop
from .nodes import Nodes, ack_field_of, error_message, parse_body, reports_undecided_attempt
from .tls import ClientTls, File, TlsFiles
from .transactions import Message, Saga, Tcc, Transaction, Xa
from .tries import Branches, FirstPhase, SyncBranches, SyncTries, Tries
from .values import result_type

_Error = type[TransactionError]

URLS_VARIABLE: Final = "QUORUMLOG_COORDINATOR"
TOKEN_VARIABLE: Final = "QUORUMLOG_COORDINATOR_TOKEN"  # noqa: S105 - the name of the variable
DEFAULT_URLS: Final = "http://127.0.0.1:36789,http://127.0.0.1:36799,http://127.0.0.1:36809"
"""The nodes of `quorumlog cluster start`."""
TIMEOUT_S: Final = 30.0

_BASE_URL: Final = re.compile(r"https?://(\[[^\]/@]+\]|[^\s\[\]/:@?#]+)(:\d*)?", re.I)
_ROLLBACK_ERRORS: Final = {"aborting": RollingBack, "failed": RolledBack}

logger = logging.getLogger("quorumlog.client")


class Found(NamedTuple):
    """The state of a transaction, as returned by `Coordinator.find`.

    Attributes:
        status: "prepared" (not decided yet), "submitted" (running), "aborting" (being rolled back), "succeed"
            (finished) or "failed" (rolled back, or stopped by an operator).
        rollback_reason: Why it was rolled back, or "".
    """

    status: str
    rollback_reason: str

    @property
    def is_stopped(self) -> bool:
        """Whether it failed because an operator stopped it. Its finished steps are not compensated."""
        return isinstance(self, _FoundStopped)


class _FoundStopped(Found):
    """Marks a stopped transaction. A third field would break programs that unpack a `Found`."""

    __slots__ = ()


class _NotRecorded(LookupError):
    """The local transaction of a message has not committed."""


def _no_work(handle: Any) -> None:
    """Stand in for a message's work when it must not run and only a recorded result is acceptable."""
    raise _NotRecorded("the dtm_barrier table has no row for this message")


class Coordinator:
    """An asyncio client for the coordinator, which drives distributed transactions to completion.

        async with Coordinator("http://127.0.0.1:36789,http://127.0.0.1:36799") as coordinator:
            saga = Saga(tags=["order-1"])
            saga.step(f"{BANK_A}/take", compensate=f"{BANK_A}/give", payload={"sum": 30})
            saga.step(f"{BANK_B}/give", compensate=f"{BANK_B}/take", payload={"sum": 30})
            await coordinator.run(saga)

    Requests are idempotent and are retried with backoff across all nodes. Share one client per service, and
    close it when done or use `async with`. All errors derive from `TransactionError`.
    """

    _io: ClassVar[Io] = LoopIo()

    def __init__(
        self,
        urls: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        cacert: File = None,
        cert: File = None,
        key: File = None,
        timeout_s: float = TIMEOUT_S,
        signing_secret: Secrets = None,
    ) -> None:
        """Create a client. It connects on first use.

        Args:
            urls: The base URLs of the coordinator's nodes, as a list or separated by commas. Defaults to the
                environment variable QUORUMLOG_COORDINATOR, or else to the nodes of `quorumlog cluster start`.
            token: The bearer token. Defaults to the environment variable QUORUMLOG_COORDINATOR_TOKEN, if it
                is set.
            cacert: For https: a PEM file with the CA of the nodes' certificates. Defaults to the system's CAs
                or those of SSL_CERT_FILE, and the file in the environment variable QUORUMLOG_CACERT.
            cert, key: PEM files with a client certificate and its private key, if the nodes require one.
                Default to the environment variables QUORUMLOG_CERT and QUORUMLOG_KEY.
            timeout_s: The timeout of each request in seconds, including its retries. Defaults to 30. If no
                node accepts connections, requests fail after five seconds, and later ones fail immediately.
            signing_secret: One or more secrets that sign the calls of `tcc` and `xa` blocks. Defaults to the
                environment variable QUORUMLOG_SIGNING_SECRET, if it is set.

        Raises:
            ValueError: A URL, the token, a secret or a certificate file is invalid, or `timeout_s` is not
                positive.
        """
        self._keys = configured_keys(signing_secret)
        self._nodes = create_client(self._io, urls, token, timeout_s, TlsFiles(cacert, cert, key))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the connections."""
        await despite_cancellation(self._nodes.close)

    async def submit(self, saga: Saga) -> Ack:
        """Submit `saga`, and return once the coordinator has stored it. The coordinator will finish it.

        Raises:
            RolledBack: The same saga was submitted before and failed.
            Rejected: The request is invalid or not authorized, or a different transaction has the same id.
            Unavailable: No node could accept the request. It had no effect, and is safe to retry.
            OutcomeUnknown: No definite answer arrived within `timeout_s`. Retry with the same id, or call
                `find`. The subclass `PolicyUnmet` means that the saga is stored but the ack policy is unmet.
        """
        return await self._post("submit", saga.to_wire())

    async def run(self, saga: Saga | Message) -> Ack:
        """Submit a saga, and wait until all its steps have succeeded.

        Args:
            saga: The saga, or a `Message` that does not depend on a local transaction.

        Raises:
            RolledBack: The saga failed, and is compensated. The subclass `RollingBack` means that
                compensations are still running after a few seconds, and `Stopped` that an operator stopped
                it.
            Rejected, Unavailable, OutcomeUnknown: As for `submit`.
        """
        return await self._post("submit", saga.to_wire() | {"wait_result": True})

    @asynccontextmanager
    async def tcc(self, transaction: Tcc | None = None) -> AsyncIterator[Tries]:
        """Run a try-confirm-cancel transaction as an `async with` block.

            async with coordinator.tcc() as tries:
                seat = await tries.call(try_url, confirm_url, cancel_url, {"flight": "LH1"})

        When the block exits, the coordinator confirms all branches in the background. If the block raises or
        any try did not succeed, it cancels them all.

        Args:
            transaction: The id and options. Defaults to `Tcc()`.

        Raises:
            RolledBack: A try did not succeed, or the transaction timed out. Usually the subclass
                `RollingBack`.
            AlreadyCommitted: An earlier attempt with this id succeeded. This subclass of `Rejected` is raised
                on entry, so the block does not run again.
            Rejected, Unavailable, OutcomeUnknown: As for `submit`.
        """
        transaction = transaction or Tcc()
        tries = Tries(transaction, self._nodes, self._keys, self.register)
        async with self._two_phase(transaction, tries):
            yield tries

    @asynccontextmanager
    async def xa(self, transaction: Xa | None = None) -> AsyncIterator[Branches]:
        """Run an XA transaction (two-phase commit) as an `async with` block.

            async with coordinator.xa() as branches:
                await branches.call("http://127.0.0.1:8081/take", {"count": 3})

        When the block exits, the coordinator commits all branches in the background. If the block raises or
        any branch is not prepared, it rolls them all back.

        Args:
            transaction: The id and options. Defaults to `Xa()`.

        Raises:
            RolledBack: A branch was not prepared, or the transaction timed out. Usually the subclass
                `RollingBack`.
            AlreadyCommitted: An earlier attempt with this id succeeded. This subclass of `Rejected` is raised
                on entry, so the block does not run again.
            Rejected, Unavailable, OutcomeUnknown: As for `submit`.
        """
        transaction = transaction or Xa()
        async with self._two_phase(transaction, Branches(transaction, self._nodes, self._keys)) as branches:
            yield branches

    @asynccontextmanager
    async def _two_phase[Phase: FirstPhase](
        self, transaction: Tcc | Xa, phase: Phase
    ) -> AsyncIterator[Phase]:
        """Begin a two-phase transaction. Submit it if all branches vote yes in the block, or abort it."""
        async with self._verify_earlier_commit(transaction):
            reply = await self._prepare(transaction.to_wire())
        if redeliveries.RESTORED_FIELD in reply.text:
            phase._restored_unix_s = parse_body(reply)[redeliveries.RESTORED_FIELD]
        try:
            yield phase
            if phase.pending:  # the block did not await a call, or swallowed its error
                raise phase._rollback_error(", ".join(branch.reason for branch in phase.pending.values()))
        except BaseException as error:
            async with self._verify_earlier_commit(transaction):
                refusals = ", ".join(branch.detailed_reason for branch in phase.pending.values())
                if await self._abort(transaction, error, refusals):
                    for cause in _causes(error):
                        phase._note_abort(cause)
            raise
        phase.ack = await self._decide("submit", transaction.to_wire())

    @asynccontextmanager
    async def _verify_earlier_commit(self, transaction: Tcc | Xa) -> AsyncIterator[None]:
        """Let AlreadyCommitted propagate only after checking that the earlier commit meets the ack policy."""
        try:
            yield
        except AlreadyCommitted:
            try:
                await self._post("submit", transaction.to_wire())  # a no-op that waits for the acks
            except (Unavailable, Rejected) as error:  # either would imply that nothing committed
                raise OutcomeUnknown(
                    transaction.gid, "it has committed, but the ack policy could not be checked"
                ) from error
            raise

    async def register(self, branch: Mapping[str, str]) -> None:
        """Register a branch of a TCC or XA transaction. The library normally does this for you.

        Args:
            branch: The body of DTM's `registerBranch`: `gid`, `trans_type` and `branch_id`, with `confirm`,
                `cancel` and `data` for TCC, or `url` for XA.

        Raises:
            RolledBack: The transaction was rolled back.
            TransactionError: The request failed, as for `submit`.
        """
        try:
            await self._post("registerBranch", branch)
        except PolicyUnmet as error:
            raise Unavailable(
                branch["gid"], "the cluster's ack policy is unmet, so no work was started"
            ) from error

    async def send(self, message: Message, connect: Source, work: Work) -> Json:
        """Run `work` in a local database transaction, and deliver `message` if it commits.

        Args:
            message: The calls to make in the background.
            connect: The service's database: a function that opens a connection, such as
                `lambda: sqlite3.connect(path)`; a SQLAlchemy engine or sessionmaker; a psycopg or asyncpg
                pool; or `django.db.connection`. Call `create_table` on it first.
            work: Called with a cursor, connection or session. It returns a JSON value, and must neither
                commit nor roll back. It takes effect at most once for each message id.

        Returns:
            The result of `work`. A retry with the same id returns the recorded result.

        Raises:
            AlreadyCommitted: An earlier attempt with this id succeeded, but its result cannot be read.
            OutcomeUnknown: It is unknown whether the message is stored, or whether an earlier attempt will
                commit. `work` has not run. Retry with the same id.
            TransactionError: The coordinator did not accept the message. Usually `work` has not run.
            Exception: Whatever `work` or the database raises. Nothing was committed or will be delivered,
                unless the database stopped responding, the commit may have missed its standby, or the caller
                was interrupted. The outcome is then unknown until the coordinator checks back.
        """
        (digest, times), body = message._digests(), message.to_wire()
        digests = {payload_digests.FIELD: digest} | ({payload_digests.TIMES_FIELD: times} if times else {})
        has_fingerprint = fingerprints.FIELD in body
        accepts = {redeliveries.ACCEPTS_DIGEST_FIELD: True} if has_fingerprint else {}
        try:
            reply = await self._prepare(body | accepts | digests)
        except AlreadyCommitted:
            return await self._earlier_result(message, connect, work)
        if reply.status == 200 and payload_digests.FIELD in reply.text:
            digest = parse_body(reply).get(payload_digests.FIELD, digest)
        to_run = _no_work if reports_undecided_attempt(reply) else work
        try:
            answer, committed = await self._commit(message, digest, times, connect, to_run, result_type(work))
        except _NotRecorded:
            raise OutcomeUnknown(message.gid, error_message(reply)) from None
        if has_fingerprint:
            body |= {payload_digests.FIELD: digest, redeliveries.COMMITTED_FIELD: committed}
        try:
            await self._decide("submit", body, auth_error=Unavailable)
        except PolicyUnmet:
            pass  # the prepared message is durable, so a check-back can make up for a lost submit
        except Unavailable, OutcomeUnknown:
            logger.warning("message %s: delivery is delayed until the coordinator checks back", message.gid)
        return answer

    async def _commit(
        self, message: Message, digest: str, times: str, connect: Source, work: Work, returns: Any
    ) -> tuple[Json, str]:
        """Commit the local transaction of a prepared message, or abort the message.

        Return the result, and the digest of the attempt that committed.
        """
        call_id = message.gid, message.KIND, "00", "msg"
        barrier = partial(
            Barrier, *call_id, digest=digest, times_digest=times, fingerprint_hash=message._fingerprint_hash()
        )

        async def commit() -> tuple[Json, str]:
            attempt = barrier()
            call = partial(attempt.call_on, work=work, returns=returns)
            return await self._run_db(connect, lambda: use(connect, call)), attempt.earlier_digest or digest

        try:
            return await commit()
        except _NotRecorded:  # the earlier attempt may still commit
            raise
        except IdReused as error:
            await self._abort(message, error)
            rejected = Rejected(message.gid, str(error))
            rejected.may_be_committed = error.refusal.work_may_stand
            raise rejected from None
        except Exception as error:
            # If the connection breaks during the commit, it is unknown whether it succeeded.
            if not await self._run_db(connect, lambda: barrier().was_committed(connect)):
                await self._abort(message, error)
                raise
            return await commit()

    async def _earlier_result(self, message: Message, connect: Source, work: Work) -> Json:
        """Return the recorded result of `work` for a committed message, without running it."""
        barrier = Barrier(message.gid, message.KIND, "00", "msg")

        def read() -> Any:
            return use(connect, lambda database: barrier.call_on(database, _no_work, result_type(work)))

        try:
            return await self._run_db(connect, read)
        except Exception as error:
            raise AlreadyCommitted(
                message.gid, "it has already committed, but its result cannot be read from this database"
            ) from error

    async def _run_db(self, connect: Source, function: Callable[[], Any]) -> Any:
        """Call a function that uses the database `connect`, without blocking the event loop."""
        if isinstance(self._io, LoopIo) and "django.db" in sys.modules:
            from .databases import django

            if django.recognize(connect) is not None:
                return await django.in_request_thread(function)
        return await self._io.call(function)

    async def find(self, gid: str) -> Found | None:
        """Return the state of transaction `gid`, or None if the coordinator has no record of it.

        Raises:
            Rejected: The request is invalid or not authorized.
            Unavailable, OutcomeUnknown: No node answered within `timeout_s`. It is safe to retry.
        """
        reply = await self._nodes.get("query", gid)
        if reply.status != 200:
            raise Rejected(gid, f"{reply.status}: {error_message(reply)}")
        record = parse_body(reply)["transaction"]
        if not record:
            return None
        kind = _FoundStopped if record.get("stopped") else Found
        return kind(record["status"], record.get("rollback_reason", ""))

    async def _prepare(self, body: Mapping[str, Any]) -> Reply:
        """Begin a transaction, which must be safely stored before any work is done."""
        try:
            reply = await self._request("prepare", body)
            read_ack(ack_field_of(reply), body["gid"])
            return reply
        except PolicyUnmet as error:  # re-raising would wrongly promise that the work will run
            raise OnlyPrepared(
                body["gid"],
                "the cluster's ack policy is unmet, so this attempt started no work, but the transaction is"
                " stored. Retry with the same id, which raises RolledBack if the transaction has timed out",
            ) from error

    async def _decide(self, path: str, body: Mapping[str, Any], auth_error: _Error = Rejected) -> Ack:
        """Submit or abort a prepared transaction, which would otherwise wait for its timeout."""
        return await despite_cancellation(partial(self._post, path, body, auth_error))

    async def _post(self, path: str, body: Mapping[str, Any], auth_error: _Error = Rejected) -> Ack:
        return read_ack(ack_field_of(await self._request(path, body, auth_error)), body["gid"])

    async def _request(self, path: str, body: Mapping[str, Any], auth_error: _Error = Rejected) -> Reply:
        """Post a request, and raise on rejection. `auth_error` is raised for status 401 or 403."""
        try:
            check_headers(given_headers(body.get("branch_headers", {})))
        except ValueError as error:
            raise Rejected(body["gid"], str(error)) from None
        if fingerprints.FIELD in body:
            path = fingerprints.ENDPOINTS.get(path, path)
        reply = await self._nodes.post(path, body)
        if reply.status == 200 or reports_undecided_attempt(reply):
            if '"warnings"' in reply.text:
                for text in parse_body(reply)["warnings"]:
                    warnings.warn(text, stacklevel=2)
            return reply
        content, text = parse_body(reply), error_message(reply)
        if reply.status == 409 and not (isinstance(content, dict) and content.get("reason") == "id_taken"):
            if isinstance(content, dict) and "status" in content:
                status, reason = str(content["status"]), content.get("rollback_reason")
            else:
                status, reason = "failed" if "wait_result" in body else "", text
            if isinstance(content, dict) and content.get("stopped"):
                raise Stopped(body["gid"], reason or "by an operator")
            if status in ("submitted", "succeed"):
                raise AlreadyCommitted(body["gid"], f"it has already committed (current status '{status}')")
            if status in _ROLLBACK_ERRORS:
                rollback = _ROLLBACK_ERRORS[status](body["gid"], reason or f"its status was {status}")
                if isinstance(content, dict):
                    rollback.may_be_committed = content.get("may_be_committed", rollback.may_be_committed)
                raise rollback
        raise (auth_error if reply.status in (401, 403) else Rejected)(body["gid"], f"{reply.status}: {text}")

    async def _abort(self, transaction: Transaction, error: BaseException, refusals: str = "") -> bool:
        """Roll a prepared transaction back because of `error`, which the caller then raises.

        Return whether the coordinator stored the decision. Raises Stopped or AlreadyCommitted if `error`
        implies a rollback that an operator or another attempt prevented.
        """
        cause = _causes(error)[0]
        reason = type(cause).__name__  # the message may contain sensitive values
        if isinstance(cause, RolledBack):
            reason = refusals or cause.reason
        elif isinstance(cause, Refused):
            reason = str(cause)
        body = {"gid": transaction.gid, "trans_type": transaction.KIND, "rollback_reason": reason}
        try:
            with suppress(PolicyUnmet):  # the abort still takes effect
                await self._decide("abort", body)
        except Stopped as stopped:
            if isinstance(cause, RolledBack):
                raise stopped from error
            error.add_note("An operator has stopped the transaction, so it is not rolled back.")
        except AlreadyCommitted as committed:
            if isinstance(cause, TransactionError | Refused):
                raise committed from error
            error.add_note("Another attempt has committed the transaction, so it is not rolled back.")
        except TransactionError as abort_error:
            error.add_note(
                f"The coordinator rolls back after its timeout. The abort request failed: {abort_error}"
            )
        else:
            return True
        return False


def _causes(error: BaseException) -> list[BaseException]:
    """Return the refusals and failed calls that ended a block, also in a task group, or else the error."""
    return find_refusals(error, lambda each: isinstance(each, TransactionError)) or [error]


class BlockingCoordinator(Coordinator):
    """A `Coordinator` whose coroutines block instead of suspending, so they need no event loop."""

    _io = BlockingIo()


class SyncCoordinator:
    """A blocking client for the coordinator, which drives distributed transactions to completion.

    This is `Coordinator` for programs without asyncio. Requests are idempotent and are retried with backoff
    across all nodes. The client is thread-safe. Close it when done, or use `with`. Requests raise
    RuntimeError inside a running event loop, which they would block.
    """

    def __init__(
        self,
        urls: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        cacert: File = None,
        cert: File = None,
        key: File = None,
        timeout_s: float = TIMEOUT_S,
        signing_secret: Secrets = None,
    ) -> None:
        """Create a client, which connects on first use. The arguments are the same as for `Coordinator`."""
        self._coordinator = BlockingCoordinator(
            urls,
            token=token,
            cacert=cacert,
            cert=cert,
            key=key,
            timeout_s=timeout_s,
            signing_secret=signing_secret,
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections."""
        run(self._coordinator.close())

    def submit(self, saga: Saga) -> Ack:
        """Submit `saga`, and return once the coordinator has stored it. The coordinator will finish it.

        Raises the same exceptions as `Coordinator.submit`.
        """
        return run_outside_loop(self._coordinator.submit(saga))

    def run(self, saga: Saga) -> Ack:
        """Submit `saga`, and wait until all its steps have succeeded.

        Raises `RolledBack` if the saga fails. `Coordinator.run` lists the other exceptions.
        """
        return run_outside_loop(self._coordinator.run(saga))

    @contextmanager
    def tcc(self, transaction: Tcc | None = None) -> Iterator[SyncTries]:
        """Run a try-confirm-cancel transaction as a `with` block.

            with coordinator.tcc() as tries:
                seat = tries.call(try_url, confirm_url, cancel_url, {"flight": "LH1"})

        When the block exits, the coordinator confirms all branches in the background. If the block raises or
        any try did not succeed, it cancels them all.

        See `Coordinator.tcc` for the argument and exceptions.
        """
        with _blocking(self._coordinator.tcc(transaction)) as tries:
            yield SyncTries(tries)

    @contextmanager
    def xa(self, transaction: Xa | None = None) -> Iterator[SyncBranches]:
        """Run an XA transaction (two-phase commit) as a `with` block.

            with coordinator.xa() as branches:
                branches.call("http://127.0.0.1:8081/take", {"count": 3})

        When the block exits, the coordinator commits all branches in the background. If the block raises or
        any branch is not prepared, it rolls them all back.

        See `Coordinator.xa` for the argument and exceptions.
        """
        with _blocking(self._coordinator.xa(transaction)) as branches:
            yield SyncBranches(branches)

    def send(self, message: Message, connect: Source, work: Work) -> Json:
        """Run `work` in a local database transaction, and deliver `message` if it commits.

        See `Coordinator.send` for the arguments, result and exceptions. The database must be synchronous.
        """
        return run_outside_loop(self._coordinator.send(message, connect, work))

    def find(self, gid: str) -> Found | None:
        """Return the state of transaction `gid`, or None if the coordinator has no record of it.

        Raises:
            Rejected: The request is invalid or not authorized.
            Unavailable, OutcomeUnknown: No node answered within `timeout_s`. It is safe to retry.
        """
        return run_outside_loop(self._coordinator.find(gid))


@contextmanager
def _blocking[Phase: FirstPhase](block: AbstractAsyncContextManager[Phase]) -> Iterator[Phase]:
    """Turn an asynchronous context manager that never suspends into a synchronous one."""
    phase = run_outside_loop(block.__aenter__())
    try:
        yield phase
    except BaseException as error:
        run_outside_loop(block.__aexit__(type(error), error, error.__traceback__))
        raise
    run_outside_loop(block.__aexit__(None, None, None))


def run_sync(saga: Saga, urls: str | Sequence[str] | None = None, *, timeout_s: float = TIMEOUT_S) -> None:
    """Run one saga with a temporary `SyncCoordinator`, and block until it succeeds. Meant for scripts.

    Args:
        saga: The saga to run.
        urls: The base URLs of the coordinator's nodes, as a list or separated by commas. Defaults to the
            environment variable QUORUMLOG_COORDINATOR, or else to the nodes of `quorumlog cluster start`. The
            token and the certificates, if any, come from the environment, as for `SyncCoordinator`.
        timeout_s: How long to wait in seconds, including retries. Defaults to 30.

    Raises:
        RolledBack: The saga failed.
        Rejected, Unavailable: The request is invalid, or no node could accept it. It had no effect.
        OutcomeUnknown: No definite answer arrived within `timeout_s`. Retry with the same saga.
        RuntimeError: This was called inside a running event loop.
    """
    with SyncCoordinator(urls, timeout_s=timeout_s) as coordinator:
        coordinator.run(saga)


def create_client(
    io: Io, urls: str | Sequence[str] | None, token: str | None, timeout_s: float, files: TlsFiles
) -> Nodes:
    """Create a `Nodes` client, taking defaults from the environment. Raises ValueError."""
    if timeout_s <= 0:
        raise ValueError("timeout_s must be positive")
    base_urls = urls_of(urls)
    token = (os.environ.get(TOKEN_VARIABLE, "") if token is None else token).strip()
    if not token.isprintable():
        raise ValueError(f"the token, or {TOKEN_VARIABLE}, must be one line of printable characters")
    tls = ClientTls(files) if any(urlsplit(url).scheme == "https" for url in base_urls) else None
    return Nodes(io, base_urls, token, timeout_s, tls)


def urls_of(setting: str | Sequence[str] | None) -> list[str]:
    """Parse the coordinator's base URLs, falling back to the environment. Raises ValueError."""
    return parse_urls(setting or os.environ.get(URLS_VARIABLE, "").strip() or DEFAULT_URLS)


def parse_urls(setting: str | Sequence[str]) -> list[str]:
    """Parse base URLs, given as a list or separated by commas. Raises ValueError."""
    urls = [url.strip().rstrip("/") for url in (setting.split(",") if isinstance(setting, str) else setting)]
    urls = list(filter(None, urls))
    if not urls:
        raise ValueError("no coordinator address was given")
    for number, url in enumerate(urls, 1):
        if not _BASE_URL.fullmatch(url):
            # Do not include the URL, which may contain a password.
            raise ValueError(f"coordinator URL {number} must look like http://127.0.0.1:36789")
    return urls
