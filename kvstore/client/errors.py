"""Request errors, grouped by their consequence.

Each error states whose fault it is (`fault`), whether retrying the request may help (`retryable`), and
whether the write took effect (`applied`). "unknown" is never turned into "no". Retrying a write with an
unknown outcome may apply it twice; a client library that does so silently breaks linearizability (Jepsen
found this in jetcd in 2024). This client retries it only in a session, or if it is idempotent.

    class              fault     applied   what to do
    RequestRefused     request   no        change the request: a retry will fail again
      AuthenticationFailed       no        likewise: supply a user and the correct password
      PermissionDenied           no        likewise: the user needs another role
    Unavailable        cluster   no        retry later, or at another endpoint
      NothingWritten             no        likewise: a delete or txn changed nothing, with too few acks
      TransactionConflict        no        likewise: the keys of a transaction kept changing
    OutcomeUnknown     cluster   unknown   read the current state, then decide
    AppliedWithFault   cluster   yes       do not retry: the write is applied; read the message
    PolicyUnmet        cluster   yes       likewise: the write has too few acknowledgements

`str(error)` is a human-readable explanation, which the command line also prints.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, ClassVar, Literal

from kvstore.client.results import AckReport

Applied = Literal["yes", "no", "unknown"]

Fault = Literal["request", "cluster", "nobody"]
"""The party at fault. "cluster" includes the path to it: the network, proxies, and wrong endpoints."""

APPLIED_TRAILER = "quorumlog-applied"
"""The trailer in which a quorumlog server reports whether a failed write took effect, as an `Applied` value.
etcd has no equivalent."""

SESSION_EXPIRED_TEXT = "etcdserver: the session has expired"
FUTURE_REVISION_TEXT = "etcdserver: mvcc: required revision is a future revision"
COMPACTED_TEXT = "etcdserver: mvcc: required revision has been compacted"
LEASE_NOT_FOUND_TEXT = "etcdserver: requested lease not found"
LEARNER_NOT_READY_TEXT = "etcdserver: can only promote a learner member which is in sync with leader"
_REQUEST_TOO_LARGE_TEXT = "etcdserver: request is too large"
_TOO_MANY_OPERATIONS_TEXT = "etcdserver: too many operations in txn request"

_NO_USER_TEXT = "etcdserver: user name is empty"
LOGIN_FAILED_TEXT = "etcdserver: authentication failed, invalid user ID or password"
PERMISSION_DENIED_TEXT = "etcdserver: permission denied"
TOKEN_REJECTED_CODES = {
    _NO_USER_TEXT: "INVALID_ARGUMENT",
    "etcdserver: invalid auth token": "UNAUTHENTICATED",
    "etcdserver: revision of auth store is old": "INVALID_ARGUMENT",
}
"""The error messages for a missing, expired or outdated token, with their status codes. Logging in again
resolves these errors."""
TOKEN_REJECTED_TEXTS = tuple(TOKEN_REJECTED_CODES)


class ClientError(Exception):
    """The base class of all request errors."""

    fault: ClassVar[Fault] = "cluster"
    """The party at fault."""
    retryable: ClassVar[bool] = False
    """True if retrying is safe and may succeed later or at another endpoint."""
    applied: ClassVar[Applied] = "no"
    """Whether the write took effect. Always "no" for a read."""

    def __init__(self, message: str, *, code: str, endpoint: str = "", is_write: bool = False) -> None:
        super().__init__(message)
        self.message = message
        """The server's message verbatim, or the client's if none responded. Match on the class and `code`."""
        self.code = code
        """The gRPC status by name, e.g. "INVALID_ARGUMENT"."""
        self.endpoint = endpoint
        """The endpoint that responded; "" if none was reached."""
        self.is_write = is_write
        """Whether the request may have changed something."""
        self.is_stored = False
        """Whether this is the session's stored response to the write, which applies to all attempts."""
        self.unreached: tuple[str, ...] = ()
        """The endpoints that were tried, if none of them could be reached."""

    def __str__(self) -> str:
        return self._explain(_describe_failure(self.message, self.code, self.endpoint))

    def _explain(self, reason: str) -> str:
        """Return `reason` together with its consequence for the caller."""
        return reason


class RequestRefused(ClientError):
    """The server understood the request but rejected it as invalid or not permitted."""

    fault: ClassVar[Fault] = "request"

    def _explain(self, reason: str) -> str:
        return f"refused: {reason}"


class AuthenticationFailed(RequestRefused):
    """The cluster requires a login, and the credentials are missing or wrong."""

    def _explain(self, reason: str) -> str:
        if self.message == _NO_USER_TEXT:
            reason += ": the cluster requires a user and a password"
        return super()._explain(reason)


class PermissionDenied(RequestRefused):
    """The user is logged in, but none of its roles permits the request."""


class Unavailable(ClientError):
    """No member could serve the request now: no connection, no leader, no majority, or overload."""

    retryable = True

    def _explain(self, reason: str) -> str:
        # Mentioning "applied" would be confusing for a read.
        return f"unavailable{', nothing was applied' if self.is_write else ''}: {reason}"


class OutcomeUnknown(ClientError):
    """The write was sent, but no response confirms whether it was applied. It may still be applied later."""

    applied = "unknown"

    def _explain(self, reason: str) -> str:
        return (
            f"outcome unknown: {reason}; the write may have been applied or may still be, so read before "
            "retrying it"
        )


class _Executed(ClientError):
    """The base class of errors about a write that the cluster has executed."""

    succeeded: bool | None = None
    """For a txn, whether its comparisons held, so that its `then` branch ran. Otherwise None."""
    result: Any = None
    """What `put`, `delete`, `txn` or `lease_grant` would have returned. None if the response is larger than
    2 KiB, or if the member has not finished counting a large delete."""

    @property
    def revision(self) -> int:
        """The store's revision after the put, delete or txn; 0 if the server did not report it. If the write
        changed nothing, this is the revision of an earlier write."""
        match = re.search(r"\brevision (\d{1,19})\)", self.message)
        return int(match[1]) if match else 0


class AppliedWithFault(_Executed):
    """The write is committed, but the server reported a subsequent problem. For a txn, `succeeded` tells
    which branch made the write."""

    applied = "yes"

    def _explain(self, reason: str) -> str:
        return f"applied, but: {reason}"


class PolicyUnmet(AppliedWithFault):
    """The write is committed, but has fewer semi-sync acknowledgements than the ack policy or the caller
    requires, or their number is unknown because the leader changed or the member stopped. Do not retry it.

    For a txn, `succeeded` tells which branch made the write. `result` is what `put`, `delete`, `txn` or
    `lease_grant` would have returned, or None if that is larger than 2 KiB or still being counted.
    """

    def __init__(self, message: str, *, code: str, endpoint: str = "", ack: AckReport) -> None:
        super().__init__(message, code=code, endpoint=endpoint, is_write=True)
        self.ack = ack

    def _explain(self, reason: str) -> str:
        return f"{reason}; it is applied, but too few replicas are known to have it; do not retry it"


class NothingWritten(Unavailable, _Executed):
    """A delete or txn changed nothing, and the ack policy was not met. What it found, such as another
    client's key, could still be lost in a failover to another site. It is safe to retry.

    `succeeded`, `result` and `ack` are as in PolicyUnmet.
    """

    def __init__(self, message: str, *, code: str, endpoint: str = "", ack: AckReport) -> None:
        super().__init__(message, code=code, endpoint=endpoint, is_write=True)
        self.ack = ack

    def _explain(self, reason: str) -> str:
        return reason


@contextmanager
def unavailable_if_unmet(consequence: str) -> Iterator[None]:
    """Raise Unavailable for an unmet ack policy, in an operation whose writes are of no use if it fails."""
    try:
        yield
    except (PolicyUnmet, NothingWritten) as error:
        text = f"{consequence}: ack policy {'unknown' if error.ack.met == 'unknown' else 'unmet'}"
        raise Unavailable(text, code="UNAVAILABLE", endpoint=error.endpoint) from error


def _describe_failure(text: str, code: str, endpoint: str) -> str:
    where = f" ({endpoint})" if endpoint else ""
    if code == "DEADLINE_EXCEEDED":
        return f"{text}{where}, perhaps no majority of the members can be reached"
    if text == "etcdserver: no leader":
        return f"{text}{where}: that member cannot reach a majority, or an election is in progress"
    if RESPONSE_TOO_LARGE in text:
        return f"the response is larger than this client accepts: {text}{where}"
    if "larger than max" in text or text == _REQUEST_TOO_LARGE_TEXT:
        return f"the request is larger than the server accepts: {text}{where}"
    if code == "UNIMPLEMENTED":
        return f"{text}{where}: does that address speak the etcd v3 API?"
    return text + where


_REFUSALS = frozenset(
    {
        "INVALID_ARGUMENT",
        "NOT_FOUND",
        "ALREADY_EXISTS",
        "FAILED_PRECONDITION",
        "OUT_OF_RANGE",
    }
)
"""Codes that only a server returns, and only for requests that it did not execute."""

_PROXY_REFUSALS = frozenset({"UNAUTHENTICATED", "PERMISSION_DENIED", "UNIMPLEMENTED"})
"""Codes that also represent HTTP 401, 403 and 404. A proxy may return them even though the server executed
the request."""

_NOT_GRPC = ("without a status of gRPC", "http2 header with status")
"""Substrings of ngrpc's and grpcio's error messages for a response that did not come from a gRPC server."""

_REFUSED_BEFORE_PROPOSAL = frozenset(
    {
        "etcdserver: no leader",
        "etcdserver: too many requests",
        "etcdserver: not capable",
        "etcdserver: rpc not supported for learner",
        "etcdserver: unhealthy cluster",
    }
)
"""Errors that etcd returns before proposing anything, although their codes also occur later. "server stopped"
and "leader changed" are excluded: they can also fail requests that are already in the log."""

_MESSAGE_TOO_LARGE = "received message larger than max"
"""A substring of every gRPC server's error message for an oversized request."""
RESPONSE_TOO_LARGE = "received answer larger than max"
"""A substring of this client's error message for an oversized response."""


def classify(
    code: str,
    message: str,
    *,
    endpoint: str,
    is_write: bool,
    applied_trailer: str | None = None,
    ack: AckReport | None = None,
) -> ClientError:
    """Return the error for a finished call with the status `code`.

    `applied_trailer` is the value of APPLIED_TRAILER, if the server sent one. It overrides everything else,
    since the server is authoritative. `ack` is the reported acknowledgements.
    """
    if is_write and applied_trailer in ("yes", "no") and ack is not None:
        unmet = PolicyUnmet if applied_trailer == "yes" else NothingWritten
        return unmet(message, code=code, endpoint=endpoint, ack=ack)
    kind: type[ClientError]
    if _MESSAGE_TOO_LARGE in message.lower():
        kind = RequestRefused
    elif not is_write:
        kind = _classify_read(code, message)
    elif applied_trailer == "yes":
        kind = AppliedWithFault
    elif applied_trailer == "no":
        kind = Unavailable if _is_transient(code, message) else RequestRefused
    elif applied_trailer is None:
        kind = _classify_write(code, message)
    else:
        kind = OutcomeUnknown
    if kind is RequestRefused:
        kind = refusal_class(message)
    return kind(message, code=code, endpoint=endpoint, is_write=is_write)


def refusal_class(message: str) -> type[RequestRefused]:
    """Return the most specific class for a request that the server rejected with `message`."""
    if message == PERMISSION_DENIED_TEXT:
        return PermissionDenied
    if message == LOGIN_FAILED_TEXT or message in TOKEN_REJECTED_TEXTS:
        return AuthenticationFailed
    return RequestRefused


def is_too_large(error: RequestRefused) -> bool:
    """Return whether a request or response exceeded a size limit, or a txn had too many operations."""
    text = error.message
    if RESPONSE_TOO_LARGE in text:
        return True
    return text in (_REQUEST_TOO_LARGE_TEXT, _TOO_MANY_OPERATIONS_TEXT) or _MESSAGE_TOO_LARGE in text.lower()


def _classify_read(code: str, message: str) -> type[ClientError]:
    if message in _REFUSED_BEFORE_PROPOSAL:
        return Unavailable
    if code in _REFUSALS or code in _PROXY_REFUSALS or RESPONSE_TOO_LARGE in message:
        return RequestRefused
    if code == "DATA_LOSS" or (code == "RESOURCE_EXHAUSTED" and not _is_transient(code, message)):
        return RequestRefused
    return Unavailable


def _classify_write(code: str, message: str) -> type[ClientError]:
    """Classify a write using only etcd's codes and messages. Any uncertain outcome is unknown.

    This includes RESOURCE_EXHAUSTED "database space exceeded": etcd also returns it when the quota is
    exceeded while the put is being applied, in which case the put takes effect.
    """
    if message in _REFUSED_BEFORE_PROPOSAL:
        return Unavailable
    if code in _REFUSALS or (code in _PROXY_REFUSALS and _is_server_rejection(code, message)):
        return RequestRefused
    return OutcomeUnknown


def _is_server_rejection(code: str, message: str) -> bool:
    """Return whether the rejection came from a gRPC server rather than a proxy."""
    if code == "UNIMPLEMENTED":  # every gRPC server has its own message for a missing method
        return not any(part in message for part in _NOT_GRPC)
    return message.startswith("etcdserver: ")


def _is_transient(code: str, message: str) -> bool:
    if code == "RESOURCE_EXHAUSTED" and not message.startswith("etcdserver:"):
        return True  # gRPC's own status for overload
    return code == "UNAVAILABLE" or message in _REFUSED_BEFORE_PROPOSAL
