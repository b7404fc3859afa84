"""A real etcd and our server get the same requests about users and roles, and give the same answers."""

from contextlib import closing

from kvstore.commands import CommandKind
from kvstore.pb import rpc_pb2 as pb
from tests.kvstore.watching import WatchClient
from tests.support.etcd import etcd_release, running_etcd
from tests.support.kvstore.auth import READ, READWRITE, WRITE
from tests.support.kvstore.replicas import LocalServer
from tests.support.kvstore.rpc import Client, Failure

APP = {"key": b"app/", "range_end": b"app0"}

SETTING_UP = [
    ("AuthEnable", {}),
    ("AuthDisable", {}),
    ("UserAdd", {"name": "", "password": "x"}),
    ("UserAdd", {"name": "root", "password": "root's"}),
    ("UserAdd", {"name": "root", "password": "again"}),
    ("AuthEnable", {}),
    ("UserGrantRole", {"user": "root", "role": "root"}),
    ("UserGrantRole", {"user": "root", "role": "root"}),
    ("UserGrantRole", {"user": "ada", "role": "root"}),
    ("UserAdd", {"name": "ada", "password": "old"}),
    ("UserChangePassword", {"name": "ada", "password": "ada's"}),
    ("UserChangePassword", {"name": "eve", "password": "x"}),
    ("UserAdd", {"name": "cert", "options": {"no_password": True}}),
    ("UserGrantRole", {"user": "ada", "role": "writer"}),
    ("RoleAdd", {"name": ""}),
    *(("RoleAdd", {"name": name}) for name in ("writer", "reader", "gone", "other", "reader")),
    *(("UserGrantRole", {"user": "ada", "role": name}) for name in ("writer", "reader", "gone")),
    ("RoleGrantPermission", {"name": "missing", "perm": APP}),
    ("RoleGrantPermission", {"name": "writer", "perm": {"permType": READWRITE, "key": b"one"}}),
    ("RoleGrantPermission", {"name": "writer", "perm": {"permType": READ, **APP}}),
    ("RoleGrantPermission", {"name": "writer", "perm": {"permType": WRITE, **APP}}),
    ("RoleGrantPermission", {"name": "reader", "perm": {"key": b"x", "range_end": b"\0"}}),
    ("RoleGrantPermission", {"name": "reader", "perm": {"key": b"y"}}),
    ("RoleRevokePermission", {"role": "reader", "key": b"x"}),
    ("RoleRevokePermission", {"role": "reader", "key": b"y"}),
    ("RoleDelete", {"role": "gone"}),
    ("RoleDelete", {"role": "gone"}),
    ("UserRevokeRole", {"name": "ada", "role": "other"}),
    ("UserDelete", {"name": "eve"}),
    *(("UserGet", {"name": name}) for name in ("ada", "eve")),
    *(("RoleGet", {"role": name}) for name in ("writer", "reader", "root")),
    ("UserList", {}),
    ("RoleList", {}),
    ("AuthStatus", {}),
    ("AuthEnable", {}),
]
AS_ADA = [
    ("Auth/UserGet", pb.AuthUserGetRequest(name="ada")),
    ("Auth/UserGet", pb.AuthUserGetRequest(name="root")),
    ("Auth/RoleGet", pb.AuthRoleGetRequest(role="reader")),
    ("Auth/RoleGet", pb.AuthRoleGetRequest(role="other")),
    ("Auth/UserChangePassword", pb.AuthUserChangePasswordRequest(name="ada", password="mine")),
    *(("KV/Put", pb.PutRequest(key=key)) for key in (b"app/1", b"app0", b"one", b"one\0", b"x")),
    *(("KV/Range", pb.RangeRequest(key=key)) for key in (b"app/1", b"one", b"w", b"\xff")),
    ("KV/Range", pb.RangeRequest(key=b"x", range_end=b"\0")),
    ("KV/Range", pb.RangeRequest(key=b"one", range_end=b"\0")),
    ("KV/DeleteRange", pb.DeleteRangeRequest(prev_kv=True, **APP)),
    ("KV/DeleteRange", pb.DeleteRangeRequest(**APP)),
    ("KV/Txn", pb.TxnRequest(compare=[{"key": b"app/1"}])),
    ("Auth/UserList", pb.AuthUserListRequest()),
]
AS_ROOT = [
    ("UserDelete", {"name": "root"}),
    ("UserRevokeRole", {"name": "root", "role": "root"}),
    ("RoleDelete", {"role": "root"}),
    ("UserRevokeRole", {"name": "ada", "role": "reader"}),
    ("UserDelete", {"name": "cert"}),
    ("AuthEnable", {}),
    ("AuthStatus", {}),
    ("AuthDisable", {}),
]


def managing(steps):
    for name, fields in steps:
        yield f"Auth/{name}", getattr(pb, f"Auth{name.removeprefix('Auth')}Request")(**fields)


def refused_watch(client: Client, token: str) -> list:
    """Return the responses to two create requests on one stream."""
    with closing(WatchClient(client.channel, metadata=(("token", token),) if token else ())) as watches:
        responses = [watches.begin(b"one", watch_id=watch_id) for watch_id in (0, 7)]
    for response in responses:
        response.ClearField("header")
    return responses


def conversation(client: Client) -> list:
    def told(method: str, request, token: str = ""):
        answer = client.call(method, request, metadata=(("token", token),) if token else ())
        if isinstance(answer, Failure):
            return method, request, answer[:2]
        answer.ClearField("header")
        return method, request, answer

    answers = [told(*step) for step in managing(SETTING_UP)]
    for name, password in (("ada", "old"), ("eve", "x")):
        answers.append(told("Auth/Authenticate", pb.AuthenticateRequest(name=name, password=password)))
    ada, root = (
        client.call("Auth/Authenticate", pb.AuthenticateRequest(name=name, password=f"{name}'s")).token
        for name in ("ada", "root")
    )
    answers += [told("KV/Put", pb.PutRequest(key=b"one"), token) for token in ("", "abc.1")]
    if etcd_release() >= (3, 6):  # 3.5.1 gives "permission denied" as the reason
        answers += [refused_watch(client, token) for token in ("", "abc.1")]
    answers += [told(*step, ada) for step in AS_ADA]
    answers += [told(*step, root) for step in managing(AS_ROOT)]
    return [*answers, told("Auth/AuthStatus", pb.AuthStatusRequest())]


def test_the_same_conversation(tmp_path) -> None:
    server = LocalServer(str(tmp_path / "state"))
    server.replica.command_kinds = tuple(CommandKind)
    try:
        with (
            running_etcd(tmp_path / "etcd") as etcd,
            closing(Client(server.port)) as our_client,
            closing(Client(etcd.client_port)) as their_client,
        ):
            for ours, theirs in zip(conversation(our_client), conversation(their_client), strict=True):
                assert ours == theirs
    finally:
        server.stop()
