"""The errors that the API returns to clients.

Codes and messages are part of the API: Go, Node and Patroni clients compare the message, Python clients the
code. So each is defined here once, with etcd 3.5's exact wording. A few quorumlog-specific errors follow.

An `ApiError` also reports what etcd leaves unspecified: whether the write was applied, and whether a retry
may succeed. "unknown" never becomes "no" (known bug 46). The gRPC server sends both in trailers.
"""

from enum import IntEnum
from typing import Final, Literal, NamedTuple

from raft import (
    AcksMissing,
    ChangeRefusal,
    ChangeRefused,
    LeaderAckRefused,
    NoQuorum,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    ProposalTooLarge,
    RaftError,
    Stopping,
    TransferFailed,
)

Applied = Literal["yes", "no", "unknown"]

type Trailers = tuple[tuple[str, str], ...]
"""gRPC trailing metadata, sent with a response or an error."""


class Code(IntEnum):
    """gRPC status codes, defined here so that the services do not depend on the transport."""

    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class ApiError(Exception):
    """Fails a request. `code` and `message` are sent to the client unchanged."""

    def __init__(
        self,
        code: Code,
        message: str,
        *,
        applied: Applied = "no",
        retryable: bool = False,
        trailers: Trailers = (),
    ) -> None:
        assert applied != "yes" or code is not Code.UNAVAILABLE, "clients would retry an applied write"
        super().__init__(message)
        self.code = code
        self.message = message
        self.applied: Applied = applied
        self.retryable = retryable
        self.trailers = trailers
        """Trailers in addition to `applied` and `retryable`, which every error carries."""


class Fault(NamedTuple):
    """An entry of the error table. `error()` creates a new exception each time: exceptions carry a traceback,
    so an instance must not be raised twice."""

    code: Code
    message: str
    retryable: bool = False

    def error(self, *, applied: Applied = "no") -> ApiError:
        return ApiError(self.code, self.message, applied=applied, retryable=self.retryable)


def applied_fault(text: str) -> ApiError:
    """Return the error for a request whose write was applied, but which could not be fully answered.

    The code is ABORTED: clients retry a call that is UNAVAILABLE, and they must not retry this write.
    """
    return ApiError(Code.ABORTED, f"etcdserver: {text}", applied="yes")


def _invalid(text: str) -> Fault:
    return Fault(Code.INVALID_ARGUMENT, f"etcdserver: {text}")


def _precondition(text: str, *, retryable: bool = False) -> Fault:
    return Fault(Code.FAILED_PRECONDITION, f"etcdserver: {text}", retryable)


def _unavailable(text: str) -> Fault:
    return Fault(Code.UNAVAILABLE, f"etcdserver: {text}", retryable=True)


# InvalidArgument
KEY_NOT_PROVIDED = _invalid("key is not provided")
KEY_NOT_FOUND = _invalid("key not found")
VALUE_PROVIDED = _invalid("value is provided")
LEASE_PROVIDED = _invalid("lease is provided")
TOO_MANY_OPS = _invalid("too many operations in txn request")
DUPLICATE_KEY = _invalid("duplicate key given in txn request")
INVALID_SORT_OPTION = _invalid("invalid sort option")
MEMBER_BAD_URLS = _invalid("given member URLs are invalid")
REQUEST_TOO_LARGE = _invalid("request is too large")
USER_EMPTY = _invalid("user name is empty")
ROLE_EMPTY = _invalid("role name is empty")
AUTH_FAILED = _invalid("authentication failed, invalid user ID or password")
PERMISSION_NOT_GIVEN = _invalid("permission not given")
INVALID_AUTH_MANAGEMENT = _invalid("invalid auth management")
AUTH_OLD_REVISION = _invalid("revision of auth store is old")

# NotFound
LEASE_NOT_FOUND = Fault(Code.NOT_FOUND, "etcdserver: requested lease not found")
MEMBER_NOT_FOUND = Fault(Code.NOT_FOUND, "etcdserver: member not found")

# PermissionDenied, Unauthenticated
PERMISSION_DENIED = Fault(Code.PERMISSION_DENIED, "etcdserver: permission denied")
INVALID_AUTH_TOKEN = Fault(Code.UNAUTHENTICATED, "etcdserver: invalid auth token")

# ResourceExhausted
NO_SPACE = Fault(Code.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded")
BACKUP_ABORTED = Fault(
    Code.RESOURCE_EXHAUSTED,
    "the backup is incomplete: it was aborted to free space on this member's full disk",
)
HASH_ABORTED = Fault(
    Code.RESOURCE_EXHAUSTED,
    "hashing was aborted to free space on this member's full disk",
)
TOO_MANY_REQUESTS = Fault(Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests", retryable=True)

# FailedPrecondition
LEASE_EXISTS = _precondition("lease already exists")
MEMBER_EXISTS = _precondition("member ID already exist")
PEER_URLS_EXIST = _precondition("Peer URLs already exists")
NOT_ENOUGH_STARTED = _precondition("re-configuration failed due to not enough started members")
MEMBER_NOT_LEARNER = _precondition("can only promote a learner member")
LEARNER_NOT_READY = _precondition(
    "can only promote a learner member which is in sync with leader", retryable=True
)
TOO_MANY_LEARNERS = _precondition("too many learner members in cluster")
ROOT_USER_MISSING = _precondition("root user does not exist")
ROOT_ROLE_MISSING = _precondition("root user does not have root role")
USER_EXISTS = _precondition("user name already exists")
USER_NOT_FOUND = _precondition("user name not found")
ROLE_EXISTS = _precondition("role name already exists")
ROLE_NOT_FOUND = _precondition("role name not found")
ROLE_NOT_GRANTED = _precondition("role is not granted to the user")
PERMISSION_NOT_GRANTED = _precondition("permission is not granted to the role")
AUTH_NOT_ENABLED = _precondition("authentication is not enabled")
NOT_THE_LEADER = _precondition("not leader")
BAD_TRANSFEREE = _precondition("bad leader transferee")

# OutOfRange
COMPACTED = Fault(Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted")
FUTURE_REVISION = Fault(Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision")
LEASE_TTL_TOO_LARGE = Fault(Code.OUT_OF_RANGE, "etcdserver: too large lease TTL")

# Unavailable. In etcd 3.6, LEARNER_UNSUPPORTED became FailedPrecondition. `learner_refusal` sends either.
NO_LEADER = _unavailable("no leader")
SERVER_STOPPED = _unavailable("server stopped")
TIMEOUT = _unavailable("request timed out")
LEARNER_UNSUPPORTED = _unavailable("rpc not supported for learner")
UNHEALTHY = _unavailable("unhealthy cluster")

# DataLoss, Unknown
CORRUPT = Fault(Code.DATA_LOSS, "etcdserver: corrupt cluster")
LEADER_TRANSFER_TIMEOUT = Fault(
    Code.UNKNOWN, "etcdserver: request timed out, leader transfer took too long", retryable=True
)

# Errors that etcd does not define.
INVALID_COMPARE_OPTION = _invalid("invalid compare option")
"""A comparison or target that this release does not know. etcd treats an unknown comparison as true."""
UNSUPPORTED_RANGE_STREAM = Fault(
    Code.UNIMPLEMENTED, "RangeStream does not support custom sort orders or revision filters: use Range"
)
RESPONSE_TOO_LARGE = Fault(
    Code.RESOURCE_EXHAUSTED, "etcdserver: response is too large, use limit or a smaller range"
)
TOO_MANY_MEMBERS = _precondition("too many members in cluster")
TOO_MANY_WATCHES = _unavailable("too many watches on this member, use another one")
INVALID_SESSION = _invalid("the session metadata is missing or malformed")
SESSION_EXPIRED = _precondition("the session has expired")
INVALID_ALARM = _invalid("unknown action or type in alarm request")
TOO_MANY_ALARMS = _precondition("too many alarms are active, disarm some first")
STATE_LOST = _unavailable("this member has lost its state, and is waiting for a snapshot from a peer")
DISK_FULL = _unavailable("the disk of this member is full: it only serves reads until space is freed")
STATE_REPLACED = _unavailable("the state was replaced while it was read")
ACKS_MISSING = _unavailable(
    "too few members acknowledge, and the ack policy rejects new writes until they do"
)
ACKS_IMPOSSIBLE = _precondition("the ack policy requires members or labels that the cluster does not have")
ACKS_CHANGED = _unavailable("the ack policy was changed concurrently by another client")
LEADER_ACK_DENIED = _precondition("x-ack: leader is not allowed here; see serve --unsafe-allow-leader-ack")
INVALID_COMMAND = _invalid("the log holds a command that this version does not understand")
INTERNAL = Fault(Code.INTERNAL, "etcdserver: internal error, see the log of this member")
UNPARSABLE = Fault(Code.INTERNAL, "grpc: error unmarshalling request")
"""The client is at fault, but INTERNAL is the code that every gRPC server returns in this case."""

# Entries for the `errors` field of a member's status. The member still responds.
ALARM_ACTIVATED: Final = "writes are refused, because a client activated the alarm "
LOG_STALLED: Final = "log stalled: the disk of this member hangs"
DISK_LOST: Final = "data directory lost: it was deleted, or its disk is gone"
RECOVERING: Final = "recovering: this member lost durable data, and cannot vote until it has caught up"
MISSING: Final = "no cluster yet: it begins when all its members have met; not met yet: "


REFUSED_CHANGES: Final[dict[ChangeRefusal, Fault]] = {
    ChangeRefusal.UNKNOWN_MEMBER: MEMBER_NOT_FOUND,
    ChangeRefusal.ALREADY_MEMBER: MEMBER_EXISTS,
    ChangeRefusal.ID_USED: MEMBER_EXISTS,
    ChangeRefusal.NO_VOTERS: NOT_ENOUGH_STARTED,
    ChangeRefusal.TOO_MANY_LEARNERS: TOO_MANY_LEARNERS,
    ChangeRefusal.TOO_MANY_MEMBERS: TOO_MANY_MEMBERS,
    ChangeRefusal.LEARNER_BEHIND: LEARNER_NOT_READY,
    ChangeRefusal.QUORUM_AT_RISK: UNHEALTHY,
    ChangeRefusal.MALFORMED: MEMBER_BAD_URLS,
    ChangeRefusal.ACKS_IMPOSSIBLE: ACKS_IMPOSSIBLE,
    ChangeRefusal.ACKS_CHANGED: ACKS_CHANGED,
}
"""The error for each refused membership change. Other refusals are transient: "request timed out"."""


def from_raft(error: RaftError, *, leader_known: bool) -> ApiError:
    """Convert a Raft error into the error for the client.

    `leader_known`: whether this member currently knows a leader. Without one, "no leader" is more helpful
    than "request timed out". But an unknown outcome is always reported as a timeout.
    """
    if isinstance(error, OutcomeUnknown):
        return TIMEOUT.error(applied=error.applied)
    if isinstance(error, ProposalTooLarge):
        return REQUEST_TOO_LARGE.error(applied=error.applied)
    if isinstance(error, Overloaded):
        return TOO_MANY_REQUESTS.error(applied=error.applied)
    if isinstance(error, AcksMissing):
        return ACKS_MISSING.error(applied=error.applied)
    if isinstance(error, LeaderAckRefused):
        return ApiError(Code.UNAVAILABLE, f"etcdserver: {error}", retryable=True)
    if isinstance(error, Stopping):
        return SERVER_STOPPED.error(applied=error.applied)
    if isinstance(error, ChangeRefused):
        return REFUSED_CHANGES.get(error.refusal, TIMEOUT).error()
    if isinstance(error, TransferFailed):
        return LEADER_TRANSFER_TIMEOUT.error()
    if isinstance(error, NotLeader | NoQuorum):
        return (TIMEOUT if leader_known else NO_LEADER).error(applied=error.applied)
    if error.retryable:
        return TIMEOUT.error(applied=error.applied)
    # A storage error, or an unexpected one: this member is shutting down, but another may serve.
    return SERVER_STOPPED.error(applied=error.applied)
