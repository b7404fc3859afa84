"""The permissions that each method requires while authentication is enabled. services/guards.py enforces
them.

Every served method must have a rule here, or the server does not start.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from kvstore.key_ranges import prefix_range
from kvstore.mvcc.keys import Span, request_span
from kvstore.pb import rpc_pb2 as pb
from kvstore.pb.election_pb2 import CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest
from kvstore.pb.lock_pb2 import LockRequest, UnlockRequest


class Required(NamedTuple):
    """The permissions that a request needs, besides a valid user. The root role meets every requirement."""

    is_write: bool = False
    """Whether the request changes anything, and so cannot be rechecked afterwards. Unless it requires `root`,
    its handler must neither change nor reveal anything until `ApiContext.propose` confirms the check. If the
    confirmation fails, the handler runs again."""
    root: bool = False
    reads: Sequence[Span] = ()
    """Keys that the user must be allowed to read. They may not include reserved keys."""
    scans: Sequence[Span] = ()
    """Like `reads`, for operations that skip the reserved keys."""
    writes: Sequence[Span] = ()
    read_leases: Sequence[int] = ()
    """Leases whose keys must all be readable by the user."""
    written_leases: Sequence[int] = ()


type Rule = Callable[[Any], Required]

USER_READ: Final = Required()
USER_WRITE: Final = Required(is_write=True)
ROOT_READ: Final = Required(root=True)
ROOT_WRITE: Final = Required(is_write=True, root=True)


def range_rule(request: pb.RangeRequest) -> Required:
    return Required(scans=[request_span(request.key, request.range_end)])


def put_rule(request: pb.PutRequest) -> Required:
    key = [Span(request.key, None)]
    return Required(
        is_write=True, reads=key if request.prev_kv else (), writes=key, written_leases=_leases(request.lease)
    )


def _delete_rule(request: pb.DeleteRangeRequest) -> Required:
    keys = [request_span(request.key, request.range_end)]
    return Required(is_write=True, scans=keys if request.prev_kv else (), writes=keys)


def _txn_rule(request: pb.TxnRequest) -> Required:
    """Return the combined requirements of a txn's operations, in both branches."""
    reads: list[Span] = []
    changes: list[Required] = []
    txns = [request]
    while txns:
        txn = txns.pop()
        reads += (request_span(compare.key, compare.range_end) for compare in txn.compare)
        for op in (*txn.success, *txn.failure):
            match op.WhichOneof("request"):
                case "request_range":  # not a scan: members that apply the txn don't know the user
                    reads.append(request_span(op.request_range.key, op.request_range.range_end))
                case "request_put":
                    changes.append(put_rule(op.request_put))
                case "request_delete_range":
                    changes.append(_delete_rule(op.request_delete_range))
                case "request_txn":
                    txns.append(op.request_txn)
    return Required(
        is_write=bool(changes),
        reads=reads + [keys for change in changes for keys in change.reads],
        scans=[keys for change in changes for keys in change.scans],
        writes=[keys for change in changes for keys in change.writes],
        written_leases=[lease_id for change in changes for lease_id in change.written_leases],
    )


def _revoke_rule(request: pb.LeaseRevokeRequest) -> Required:
    return Required(is_write=True, written_leases=[request.ID])


def _keep_alive_rule(request: pb.LeaseKeepAliveRequest) -> Required:
    """Return the requirements of a renewal. It changes no key, so it is checked against local state."""
    return Required(written_leases=[request.ID])


def _time_to_live_rule(request: pb.LeaseTimeToLiveRequest) -> Required:
    return Required(read_leases=[request.ID] if request.keys else ())


def _alarm_rule(request: pb.AlarmRequest) -> Required:
    return USER_READ if request.action == pb.AlarmRequest.GET else ROOT_WRITE


def _candidate_keys(name: bytes) -> list[Span]:
    return [request_span(*prefix_range(name + b"/"))]


def _campaign_rule(request: LockRequest | CampaignRequest) -> Required:
    keys = _candidate_keys(request.name)
    return Required(is_write=True, reads=keys, writes=keys, written_leases=_leases(request.lease))


def _unlock_rule(request: UnlockRequest) -> Required:
    return Required(is_write=True, writes=[Span(request.key, None)])


def _leader_write_rule(request: ProclaimRequest | ResignRequest) -> Required:
    key = [Span(request.leader.key, None)]
    return Required(is_write=True, reads=key, writes=key, written_leases=_leases(request.leader.lease))


def _observe_rule(request: LeaderRequest) -> Required:
    return Required(reads=_candidate_keys(request.name))


def _leases(lease_id: int) -> list[int]:
    return [lease_id] if lease_id else []


_SERVICES: Final[dict[str, dict[str, Rule | Required | None]]] = {
    "etcdserverpb.KV": {
        "Range": range_rule,
        "RangeStream": range_rule,
        "Put": put_rule,
        "DeleteRange": _delete_rule,
        "Txn": _txn_rule,
        "Compact": ROOT_WRITE,
    },
    "etcdserverpb.Watch": {"Watch": USER_READ},  # watch.py checks the keys, and rejects watches individually
    "etcdserverpb.Lease": {
        "LeaseGrant": USER_WRITE,
        "LeaseRevoke": _revoke_rule,
        "LeaseKeepAlive": _keep_alive_rule,
        "LeaseTimeToLive": _time_to_live_rule,
        "LeaseLeases": USER_READ,
    },
    "v3lockpb.Lock": {"Lock": _campaign_rule, "Unlock": _unlock_rule},
    "v3electionpb.Election": {
        "Campaign": _campaign_rule,
        "Proclaim": _leader_write_rule,
        "Resign": _leader_write_rule,
        "Leader": _observe_rule,
        "Observe": _observe_rule,
    },
    "etcdserverpb.Cluster": {
        "MemberList": USER_READ,
        "MemberAdd": ROOT_WRITE,
        "MemberRemove": ROOT_WRITE,
        "MemberUpdate": ROOT_WRITE,
        "MemberPromote": ROOT_WRITE,
    },
    "etcdserverpb.Maintenance": {
        "Status": USER_READ,
        "Alarm": _alarm_rule,
        "Hash": ROOT_READ,
        "HashKV": ROOT_READ,
        "Snapshot": ROOT_READ,
        "Defragment": ROOT_READ,  # it is local, and must work without a majority
        "MoveLeader": ROOT_WRITE,
    },
    "etcdserverpb.Auth": {
        "Authenticate": None,
        "AuthStatus": None,
        "AuthEnable": ROOT_WRITE,
        "AuthDisable": ROOT_WRITE,
        "UserAdd": ROOT_WRITE,
        "UserGet": USER_READ,  # auth.py shows other users only to root
        "UserList": ROOT_READ,
        "UserDelete": ROOT_WRITE,
        "UserChangePassword": ROOT_WRITE,
        "UserGrantRole": ROOT_WRITE,
        "UserRevokeRole": ROOT_WRITE,
        "RoleAdd": ROOT_WRITE,
        "RoleGet": USER_READ,  # likewise for the roles of other users
        "RoleList": ROOT_READ,
        "RoleDelete": ROOT_WRITE,
        "RoleGrantPermission": ROOT_WRITE,
        "RoleRevokePermission": ROOT_WRITE,
    },
    "quorumlogpb.Sessions": {
        "Open": USER_READ,
        "Put": put_rule,
        "DeleteRange": _delete_rule,
        "Txn": _txn_rule,
    },
    "quorumlogpb.Cluster": {"MemberReplace": ROOT_WRITE},
    "quorumlogpb.Maintenance": {"Snapshot": ROOT_READ},
    "quorumlogpb.Archive": {"Log": ROOT_READ, "Base": ROOT_READ},
    "quorumlogpb.History": {"Readable": USER_READ, "Source": USER_READ},
    "quorumlogpb.Ack": {
        "Get": USER_READ,
        "Set": ROOT_WRITE,
        "SetLabels": ROOT_WRITE,
        "ConfirmWrite": USER_READ,
        "Barrier": USER_READ,
    },
}
RULES: Final = {
    f"/{service}/{method}": rule for service, methods in _SERVICES.items() for method, rule in methods.items()
}
"""Maps each gRPC path to fixed requirements, a function of the request, or None for a public method."""

LEASE_RENEWAL: Final = "lease-renewal"
ANONYMOUS: Final = {
    LEASE_RENEWAL: "/etcdserverpb.Lease/LeaseKeepAlive",
    "member-list": "/etcdserverpb.Cluster/MemberList",
}
"""The methods that an operator can open to anonymous callers, by their names in the setting. etcd did not
check them before 3.5.28, and some clients rely on that."""
