"""The fast path and the general path answer, refuse and batch the same requests in the same way."""

import asyncio
from collections import Counter
from contextlib import closing
from typing import NamedTuple
from unittest import mock

import pytest

import ngrpc
from kvstore import accelerated
from kvstore.auth.checked import Precondition, split_checked, was_skipped
from kvstore.commands import CommandKind
from kvstore.pb import rpc_pb2 as pb
from kvstore.server import ApiContext, ApiSettings, build_methods
from kvstore.server.requests.calls import SESSION_KEY
from kvstore.server.requests.write_batches import Write
from kvstore.store import Store
from raft import AckState, NoQuorum, Overloaded, PolicyUnmet
from tests.support.kvstore.auth import ENABLE, PASSWORD, USERS, revoke
from tests.support.kvstore.channel import Channel, Server
from tests.support.kvstore.helpers import fill
from tests.support.kvstore.replicas import GENERAL_PATH, LocalReplica
from tests.support.virtual_loop import run_virtually, virtually

pytestmark = pytest.mark.skipif(
    ngrpc.WHY_GRPCIO is not None or accelerated.routines is None, reason="the fast path needs the extensions"
)

KEY = b"a/1"
TRACED = (("traceparent", "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"),)


class Member:
    """A store with USERS and KEY, and a client of it."""

    def __init__(self, path, metadata=(), **settings):
        self.store = Store(str(path))
        fill(self.store, *USERS, pb.PutRequest(key=KEY, value=b"old"))
        self.replica = LocalReplica(self.store)
        self.replica.command_kinds = tuple(CommandKind)
        self.context = ApiContext(self.store, self.replica, ApiSettings(**settings))
        self.context.access.has_caught_up = True
        self.server = Server(build_methods(self.context))
        self.metadata, self.close = metadata, self.store.close

    async def call(self, request, metadata=(), service="etcdserverpb.KV"):
        """Return the code, the response or the error message, and the trailers."""
        path = f"/{service}/{type(request).__name__.removesuffix('Request')}"
        method = Channel(lambda: self.server).unary_unary(path)
        call = method(request.SerializeToString(), timeout=3, metadata=self.metadata + metadata)
        try:
            return "OK", await call, await call.trailing_metadata()
        except ngrpc.AioRpcError as error:
            return error.code().name, error.details(), tuple(error.trailing_metadata())

    async def log_in(self, name, header="token"):
        """Enable authentication, and return the metadata of a user."""
        fill(self.store, ENABLE)
        request = pb.AuthenticateRequest(name=name, password=PASSWORD)
        _, response, _ = await self.call(request, service="etcdserverpb.Auth")
        self.server.counts.clear()
        return ((header, pb.AuthenticateResponse.FromString(response).token),)

    async def entries_for(self, calls):
        """Make calls at once. Return their answers, and how many log entries of each kind they took."""
        with mock.patch.object(self.replica, "propose", wraps=self.replica.propose) as propose:
            answers = await asyncio.gather(*calls)
        commands = (split_checked(each.args[0])[1] for each in propose.call_args_list)
        return answers, Counter(CommandKind(command[0]).name for command in commands)

    @property
    def fast_calls(self):
        return sum(count for name, count in self.server.counts.items() if "fast" in name)


def update(key, *, or_get=False):
    return pb.TxnRequest(
        compare=[{"key": key, "target": "VERSION", "result": "LESS", "version": 1000}],
        success=[{"request_put": {"key": key, "value": b"new"}}],
        failure=[{"request_range": {"key": key}}] * or_get,
    )


# -- refusals ----------------------------------------------------------------------------------------------

REQUESTS = {
    "serializable get": pb.RangeRequest(key=KEY, serializable=True),
    "get": pb.RangeRequest(key=KEY),
    "prefix": pb.RangeRequest(key=b"a/", range_end=b"a0"),
    "count": pb.RangeRequest(key=b"a/", range_end=b"a0", count_only=True),
    "put": pb.PutRequest(key=KEY, value=b"new"),
    "put in a session": pb.PutRequest(key=KEY, value=b"once"),
    "put with prev_kv": pb.PutRequest(key=KEY, prev_kv=True),
    "plain txn": update(KEY),
    "txn that reads": update(KEY, or_get=True),
    "delete": pb.DeleteRangeRequest(key=KEY),
}
ALL = frozenset(REQUESTS)
LINEARIZABLE = ALL - {"serializable get"}
WRITES = LINEARIZABLE - {"get", "prefix", "count"}


def replica_has(**attributes):
    return lambda member: vars(member.replica).update(attributes)


def alarm(name):
    return pb.AlarmRequest(action="ACTIVATE", memberID=1, alarm=name)


def applies(command):
    return lambda member: fill(member.store, command)


def learns_at_barrier(command):
    def arrange(member):
        async def read_barrier(*, timeout_s):
            fill(member.store, command)

        member.replica.read_barrier = read_barrier
        member.context.access.has_caught_up = False

    return arrange


class Case(NamedTuple):
    refused: frozenset[str] = frozenset()
    message: str = ""
    arrange: object = lambda member: None
    metadata: tuple = ()
    settings: dict | None = None
    user: tuple = ()


UNMET = PolicyUnmet(None, 0, acked=0, needed=1, state=AckState.SYNC)
CASES = {
    "healthy": Case(),
    "traced": Case(metadata=TRACED),
    "learner": Case(LINEARIZABLE, "learner", replica_has(is_learner=True)),
    "no leader": Case(ALL, "no leader", replica_has(leader=0), (("hasleader", "true"),)),
    "no majority": Case(LINEARIZABLE, "timed out", replica_has(failure=NoQuorum("alone"))),
    "overloaded": Case(LINEARIZABLE, "too many requests", replica_has(failure=Overloaded("full"))),
    "stopping": Case(ALL, "server stopped", lambda member: member.server.gate.close()),
    "space alarm": Case(WRITES - {"delete"}, "space exceeded", applies(alarm("NOSPACE"))),
    "corruption alarm": Case(WRITES, "corrupt", applies(alarm("CORRUPT"))),
    "alarm just raised": Case(WRITES, "corrupt", learns_at_barrier(alarm("CORRUPT")), user=("ada",)),
    "differing state": Case(
        WRITES, "corrupt", lambda member: setattr(member.context, "differing", {LocalReplica.node_id})
    ),
    "full disk": Case(
        WRITES - {"delete"},
        "space exceeded",
        lambda member: member.context.disk_admission.update((), is_short=True),
    ),
    "too large": Case(WRITES, "too large", settings={"max_request_bytes": 4}),
    "too many operations": Case({"plain txn", "txn that reads"}, "too many op", settings={"max_txn_ops": 0}),
    "reserved key": Case(WRITES, "reserved", settings={"reserved_prefix": b"a/"}),
    "repair": Case(metadata=(("x-repair", "true"),), settings={"reserved_prefix": b"a/"}),
    "met ack policy": Case(arrange=replica_has(meets_policy_late=True)),
    "unmet ack policy": Case(WRITES, "ack policy", replica_has(meets_policy_late=True, ack_outcome=UNMET)),
    "bad ack option": Case(ALL, "x-ack-stage", metadata=(("x-ack-stage", "soon"),)),
    "anonymous": Case(ALL, "user name is empty", applies(ENABLE)),
    "authentication just enabled": Case(LINEARIZABLE, "user name is empty", learns_at_barrier(ENABLE)),
    "permitted user": Case(user=("ada",)),
    "permitted bearer": Case(user=("ada", "authorization")),
    "other user": Case(ALL, "permission denied", user=("nobody",)),
    "other bearer": Case(ALL, "permission denied", user=("nobody", "authorization")),
    "repair without root": Case(ALL, "permission denied", metadata=(("x-repair", "true"),), user=("ada",)),
    "permission just revoked": Case(
        LINEARIZABLE, "permission denied", learns_at_barrier(revoke("ada", b"a/")), user=("ada",)
    ),
}


async def outcome(path, case, kind, metadata):
    """Return what a new member answers and then holds, and whether the fast path has answered."""
    with closing(Member(path, metadata, **case.settings or {})) as member:
        member.metadata += case.metadata + (await member.log_in(*case.user) if case.user else ())
        case.arrange(member)
        if kind == "put in a session":
            session = f"{LocalReplica.cluster_id:016x}" + f"{1:016x}" * 3
            answer = await member.call(REQUESTS[kind], ((SESSION_KEY, session),), "quorumlogpb.Sessions")
        else:
            answer = await member.call(REQUESTS[kind])
        return (*answer, member.store.get_nowait(KEY)), bool(member.fast_calls)


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_both_paths_refuse_the_same_requests(tmp_path, name):
    case = CASES[name]
    for kind in REQUESTS:
        found, is_fast = run_virtually(outcome(tmp_path / kind, case, kind, ()))
        general = run_virtually(outcome(tmp_path / f"general {kind}", case, kind, GENERAL_PATH))
        assert (found, False) == general, kind
        code, message, *_ = found
        assert (code != "OK" and case.message in message) if kind in case.refused else code == "OK", kind
        if name in ("healthy", "traced", "no majority", "overloaded", "met ack policy", "unmet ack policy"):
            assert is_fast, kind


# -- batches -----------------------------------------------------------------------------------------------

CLIENTS = pytest.mark.parametrize(
    ("metadata", "user"),
    [((), None), (TRACED, None), (GENERAL_PATH, None), ((), "ada"), (GENERAL_PATH, "ada")],
    ids=["fast", "traced", "general", "user", "general user"],
)


def entries_of_burst(path, metadata, user, command_kinds=tuple(CommandKind)):
    """Return the log entries for 64 writes of each of five kinds that arrive together."""
    kinds = ("put", "plain txn", "put with prev_kv", "txn that reads", "delete")

    async def run():
        with closing(Member(path, metadata)) as member:
            login = await member.log_in(user) if user else ()
            member.replica.command_kinds = command_kinds
            answers, entries = await member.entries_for(
                member.call(REQUESTS[kind], login) for kind in kinds * 64
            )
        assert {code for code, *_ in answers} == {"OK"}
        return entries

    return run_virtually(run())


@pytest.mark.sampled(cases=1)
@CLIENTS
def test_writes_that_arrive_together_share_entries(tmp_path, metadata, user):
    assert entries_of_burst(tmp_path, metadata, user) == {"PUTS": 1, "TXNS": 1, "WRITES": 3}


@pytest.mark.sampled(cases=1)
@CLIENTS
def test_plain_writes_share_entries_without_the_extension(tmp_path, monkeypatch, metadata, user):
    monkeypatch.setattr(accelerated, "routines", None)
    entries = entries_of_burst(tmp_path, metadata, user)
    assert entries == {"PUTS": 1, "TXNS": 1, "PUT": 64, "TXN": 64, "DELETE_RANGE": 64}


@pytest.mark.sampled(cases=1)
@CLIENTS
def test_the_log_gets_only_batches_that_all_members_know(tmp_path, metadata, user):
    entries = entries_of_burst(tmp_path, metadata, user, (CommandKind.PUTS,))
    assert entries == {"PUTS": 1, "PUT": 64, "TXN": 128, "DELETE_RANGE": 64}


@virtually
async def test_a_batch_has_only_writes_that_were_checked_at_one_revision(tmp_path):
    with closing(Member(tmp_path)) as member:
        current, data = member.store.auth.revision, REQUESTS["put"].SerializeToString()
        waiters = {each: asyncio.Future() for each in (None, *map(Precondition, (current - 1, current)))}
        for precondition, waiter in waiters.items():
            member.context.write_batches.propose(
                Write(CommandKind.PUTS, CommandKind.PUT, data, b"", precondition, 1, waiter)
            )
        results = await asyncio.gather(*waiters.values(), return_exceptions=True)
        assert list(map(was_skipped, results)) == [False, True, False]


@virtually
async def test_users_share_an_entry_but_not_their_permissions(tmp_path):
    writes = [("ada", b"a/2"), ("ada", b"b/1"), ("all", b"b/2"), ("nobody", b"a/3"), ("ada", b"w/1")]
    with closing(Member(tmp_path)) as member:
        logins = {name: await member.log_in(name) for name, _ in writes}
        answers, entries = await member.entries_for(
            member.call(update(key, or_get=True), logins[name]) for name, key in writes
        )
        denied = "PERMISSION_DENIED"
        assert [code for code, *_ in answers] == ["OK", denied, "OK", denied, denied]
        assert [key for _, key in writes if member.store.get_nowait(key)] == [b"a/2", b"b/2"]
        assert entries == {"WRITES": 1}
