"""/version, /health, /livez and /readyz on a fake log. The answers are those of etcd."""

import asyncio
from http import HTTPStatus
from typing import Any, cast

import pytest

from kvstore.mvcc.hashing import FORM
from kvstore.pb.command_pb2 import PublishRequest
from kvstore.server import ApiContext
from kvstore.store import Store
from ngrpc.http_server.messages import Request
from quorumlog_server.monitoring.monitor import Monitor
from raft import NoQuorum
from tests.support.kvstore.replicas import LocalMember, LocalReplica

OK = HTTPStatus.OK
UNAVAILABLE = HTTPStatus.SERVICE_UNAVAILABLE


class Member:
    def __init__(self, store: Store) -> None:
        self.replica = LocalReplica(store)
        self.monitor = Monitor(ApiContext(store, self.replica), cast(Any, None))

    async def ask(self, url: str, method: str = "GET") -> tuple[HTTPStatus, str]:
        path, _, query = url.partition("?")
        answer = await self.monitor.answer(Request(method, path, query))
        return answer.status, answer.body.decode()


@pytest.fixture
def member(tmp_path: Any) -> Any:
    store = Store(str(tmp_path / "state"))
    yield Member(store)
    store.close()


async def test_a_healthy_member(member: Member) -> None:
    assert await member.ask("/health") == (OK, '{"health":"true","reason":""}')
    assert member.replica.barriers == 1
    assert await member.ask("/health?serializable=true&exclude=NOSPACE") == (
        OK,
        '{"health":"true","reason":""}',
    )
    assert member.replica.barriers == 1
    assert await member.ask("/livez") == await member.ask("/readyz") == (OK, "ok\n")
    assert await member.ask("/livez?verbose") == (OK, "[+]serializable_read ok\nok\n")
    assert (await member.ask("/readyz?verbose&exclude=non_learner"))[1].splitlines() == [
        "[+]data_corruption ok",
        "[+]serializable_read ok",
        "[+]linearizable_read ok",
        "ok",
    ]
    status, version = await member.ask("/version")
    assert status == OK
    assert version.startswith('{"etcdserver":"3.5.24","etcdcluster":"3.5.0",')


async def test_without_a_majority_only_livez_is_healthy(member: Member) -> None:
    member.replica.failure = NoQuorum()
    timeout = "etcdserver: request timed out"
    assert await member.ask("/health") == (
        UNAVAILABLE,
        '{"health":"false","reason":"RANGE ERROR:' + timeout + '"}\n',
    )
    assert await member.ask("/readyz/linearizable_read") == (
        UNAVAILABLE,
        f"[-]linearizable_read failed: {timeout}\n",
    )
    member.replica.leader = 0
    assert await member.ask("/health") == (UNAVAILABLE, '{"health":"false","reason":"RAFT NO LEADER"}\n')
    assert (await member.ask("/readyz"))[0] is UNAVAILABLE
    for url in ("/health?serializable=true", "/livez", "/readyz?exclude=linearizable_read"):
        assert (await member.ask(url))[0] is OK, url
    assert (member.monitor.health.successes, member.monitor.health.failures) == (1, 2)


async def test_a_scrape_tells_which_checks_pass_although_nobody_has_asked_for_them(member: Member) -> None:
    health = member.monitor.health
    assert set((await health.results()).values()) == {True}
    member.replica.failure = NoQuorum()
    failed = [check for check, passes in (await health.results()).items() if not passes]
    assert failed == [("readyz", "linearizable_read")]
    assert (health.passed[failed[0]], health.failed[failed[0]]) == (1, 1)


async def test_a_scrape_does_not_wait_for_a_majority(member: Member, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorumlog_server.monitoring.health.SCRAPE_CHECK_S_MAX", 0.001)
    monkeypatch.setattr(member.replica, "read_barrier", lambda **_: asyncio.Event().wait())
    async with asyncio.timeout(10):
        assert not (await member.monitor.health.results())["readyz", "linearizable_read"]


async def test_a_store_that_is_closed_is_not_alive(member: Member) -> None:
    member.replica.store.close()
    assert await member.ask("/livez") == (
        UNAVAILABLE,
        "[-]serializable_read failed: etcdserver: server stopped\n",
    )
    assert (await member.ask("/health?serializable=true"))[0] is UNAVAILABLE


async def test_a_learner_is_healthy_but_not_ready_for_clients(member: Member) -> None:
    member.replica.is_learner = True
    assert (await member.ask("/health"))[0] is OK
    status, text = await member.ask("/readyz")
    assert (
        status is UNAVAILABLE and "[-]non_learner failed: etcdserver: rpc not supported for learner" in text
    )


async def test_a_state_that_differs_is_not_ready(member: Member, monkeypatch: pytest.MonkeyPatch) -> None:
    own = member.replica.node_id
    member.replica.members = {node: LocalMember(()) for node in (own, 2, 3)}
    states = {
        node: PublishRequest(member_id=node, compared=5, state_hash=7 + (node == own), hash_form=FORM)
        for node in (own, 2, 3)
    }
    monkeypatch.setattr(member.replica.store, "published_members", lambda: states)
    status, text = await member.ask("/readyz")
    assert status is UNAVAILABLE and "[-]data_corruption failed: its state differs" in text
    assert (await member.ask("/livez"))[0] is OK


async def test_alarms_make_a_member_unhealthy_unless_they_are_excluded(member: Member) -> None:
    context = member.monitor.context
    context.shortages = {2: 1, 3: 1}
    assert await member.ask("/health") == (UNAVAILABLE, '{"health":"false","reason":"ALARM NOSPACE"}\n')
    context.differing = frozenset({2})  # it is no reason to avoid this member
    for url in ("/health?exclude=NOSPACE", "/readyz"):
        assert (await member.ask(url))[0] is OK
    context.differing = frozenset({2, member.replica.node_id})
    assert "ALARM CORRUPT" in (await member.ask("/health?exclude=NOSPACE"))[1]
    assert await member.ask("/readyz/data_corruption") == (
        UNAVAILABLE,
        "[-]data_corruption failed: alarm activated: CORRUPT\n",
    )
    for url in ("/health?exclude=NOSPACE&exclude=CORRUPT", "/livez"):
        assert (await member.ask(url))[0] is OK


async def test_other_paths_and_methods(member: Member) -> None:
    assert (await member.ask("/"))[0] is HTTPStatus.NOT_FOUND
    assert (await member.ask("/health", "POST"))[0] is HTTPStatus.METHOD_NOT_ALLOWED
