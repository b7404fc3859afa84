"""The search at calls to participants: the proxy, the faults, and which calls get cases."""

import asyncio
import gzip
import json
from contextlib import AsyncExitStack, closing
from unittest.mock import AsyncMock, Mock
from urllib.parse import urlsplit

import pytest

from quorumlog import Saga
from quorumlog_cli.testing.calls import Call, Reply, json_fields
from quorumlog_cli.testing.exchanges import Interceptor
from quorumlog_cli.testing.participant_links import ParticipantLinks
from quorumlog_cli.testing.search import call_faults
from quorumlog_cli.testing.search.cases import ACTION_KINDS, ENDED_TOO_SOON, Case, cases_at
from quorumlog_cli.testing.search.injector import Injector
from quorumlog_cli.testing.search.search import Options
from quorumlog_cli.testing.search.transactions import Transactions

URL = "http://127.0.0.1:1/pay"


def saga(compensate=URL, check_back="", **options):
    return Saga(gid="g", **options).step(URL, compensate=compensate, check_back=check_back)


class Service:
    """An injector, and the calls that get through it."""

    def __init__(self, case=None, transaction=None, **options):
        cluster = Mock(_members=list, _recorder=Mock(start_revision=1))
        self.injector = Injector(cluster, Mock(), case and Case.parse(case), Options(**options), ())
        self.injector.is_armed = True
        self.injector.transactions.note(transaction.to_wire() if transaction else {})
        self.received = []

    async def call(self, op, gid="g", branch="01", kind="saga"):
        async def forward():
            self.received.append(op)
            return Reply(200)

        return (await self.injector.call(Call("POST", "/pay", b"", 1, gid, kind, branch, op), forward)).status


async def test_the_checks_wait_until_a_call_whose_response_was_lost_is_repeated(monkeypatch):
    monkeypatch.setattr(call_faults, "GRACE_S", 0)
    service = Service("call:01/action:1:lost-response")
    assert await service.call("action") == 502 and service.received == ["action"]
    assert await service.call("action", gid="other") == await service.call("action", branch="02") == 200
    checks = asyncio.create_task(service.injector.pause(blocks_loop=False))
    await asyncio.wait([checks], timeout=0.05)
    assert not checks.done() and service.injector.fault.omission == ENDED_TOO_SOON
    assert await service.call("action") == 200
    await checks
    assert not service.injector.fault.omission and not service.injector.fault.remark


@pytest.mark.parametrize("kind", ["lost-response", "late-action"])
async def test_the_checks_do_not_wait_forever_and_the_summary_says_so(kind):
    service = Service(f"call:1:{kind}", timeout_s=0.01)
    await service.call("action")
    await service.injector.pause(blocks_loop=False)
    assert service.injector.fault.remark and not service.injector.fault.omission


@pytest.mark.parametrize("kind", ["late", "lost"])
@pytest.mark.parametrize(("do", "undo"), [("action", "compensate"), ("try", "cancel")])
async def test_an_action_arrives_once_after_its_own_compensation_or_never(kind, do, undo):
    service = Service(f"call:1:{kind}-action", hold_s=1000, timeout_s=2000)
    assert await service.call(do) == await service.call(do) == 504
    for names in {"gid": "other"}, {"branch": "02"}, {}, {}:
        assert await service.call(undo, **names) == 200
    await service.injector.end()
    assert service.received == [undo] * 3 + [do] * (kind == "late") + [undo]
    assert not service.injector.fault.remark


async def test_the_retry_of_a_saga_that_never_gives_up_gets_through_as_the_timeline_shows():
    service = Service("call:1:late-action", saga())
    for op in "action", "action", "compensate":
        await service.call(op)
    await service.injector.end()
    records = {2: [Mock(kind="PUT", kv=Mock(key=b"quorumlog/tx/clock"))]}
    assert [" ".join(line[9:].split()) for line in service.injector._timeline.render(records)] == [
        "FAULT late action at action /pay",
        "FAULT the action /pay is held, and the caller gets HTTP status 504",
        "service at :1 action /pay, branch 01 of g -> HTTP status 200",
        "service at :1 compensate /pay, branch 01 of g -> HTTP status 200",
        "FAULT the held action /pay arrives",
        "service at :1 action /pay, branch 01 of g -> HTTP status 200",
    ]


@pytest.mark.parametrize(
    ("transaction", "ops", "kinds"),
    [
        (None, ["try", "confirm"], ACTION_KINDS),
        (saga(timeout_to_fail_s=3), ["action"], ACTION_KINDS),
        (saga(retry_limit=1), ["action"], ACTION_KINDS),
        (saga(), ["action", "compensate"], ("late action",)),
        (saga(), ["action"], ()),
        (saga(retry_limit=1, compensate=""), ["action"], ()),
        (saga(retry_limit=1, check_back=URL), ["action"], ()),
    ],
)
async def test_an_action_is_held_only_if_a_compensation_can_follow(transaction, ops, kinds):
    service = Service(None, transaction)
    for op in ops:
        await service.call(op)
    await service.call("action", gid="message", kind="msg")
    await service.injector.end()
    events = service.injector.events.noted
    found = cases_at(events, events, size=3, timeout_s=60, kinds=Options(faults="all", partitions=True).kinds)
    cases = [case for case, reason in found if not reason]
    assert [case.kind for case in cases] == [*["lost response"] * len(events), *kinds]
    assert all(Case.parse(str(case)) == case for case in cases)


@pytest.mark.parametrize(
    ("kind", "undos", "reason"),
    [("xa", [], "gets no rollback"), ("workflow", [""], "has no compensation"), ("workflow", [URL, ""], "")],
)
async def test_xa_and_a_post_without_an_undo_are_not_held(kind, undos, reason):
    service = Service()
    await service.call("action", kind=kind)
    entries = [{"id": "01", "type": "post", "undo": undo} for undo in undos]
    service.injector.transactions.note({"commands": [{"gid": "g", "entries": entries}]})
    await service.injector.end()
    events = service.injector.events.noted
    [found] = {why for _, why in cases_at(events, events, size=1, timeout_s=60, kinds=ACTION_KINDS)}
    assert found.endswith(reason) if reason else not found


async def test_a_block_hides_only_the_calls_of_its_own_transactions():
    service = Service()
    events = service.injector.events
    await service.call("", gid="")
    events.at_transaction("earlier")
    events.pauses += 1
    for gid in "earlier", "own", "":
        await service.call("action", gid=gid)
    assert [each.request.gid for each in (*events.noted, *events.hidden)] == ["earlier", "own"]
    assert len(events.noted) == service.injector.plain_requests == 1


def test_the_services_of_each_kind_of_transaction_are_noted_without_secrets():
    transactions = Transactions()
    for body in (
        {"gid": "g", "steps": [{"action": "http://user:secret@saga/a?secret", "compensate": ""}, None]},
        {"jsonrpc": "2.0", "params": {"gid": "g", "confirm": "https://tcc:1/a", "data": "http://payload"}},
        {"gid": "g", "url": "http://xa", "cancel": "http://[", "steps": 1},
        {"commands": [{"gid": "g", "entries": [{"id": "01", "type": "post", "name": "http://workflow"}]}]},
        [],
    ):
        transactions.note(json_fields(json.dumps(body).encode()))
    assert transactions.services == {"saga", "tcc:1", "xa", "workflow"}


@pytest.fixture
async def links():
    interceptor = Mock(call=AsyncMock(side_effect=Interceptor().call))
    async with AsyncExitStack() as resources:
        yield ParticipantLinks(resources, lambda: interceptor)


@pytest.mark.parametrize("status", [307, None])
async def test_the_proxy_changes_nothing_that_is_signed(links, status):
    body, received = gzip.compress(b"{}"), []
    head = b"POST /a%2Fb//%7e?gid=a%2Bb&trans_type=saga&branch_id=01&op=action HTTP/1.1\r\nHost: proxy\r\n"
    long_header = b"X-Token: %s\r\n" % (b"x" * 20_000)
    head += long_header
    head += b"Content-Encoding: gzip\r\nContent-Length: %d\r\nConnection: close\r\n\r\n" % len(body)

    async def serve(reader, writer):
        with closing(writer):
            received.append(await reader.readuntil(body))
            if status:
                writer.write(b"HTTP/1.0 307 Moved\r\n" + long_header)
                writer.write(b"Location: /b\r\nContent-Encoding: gzip\r\n\r\n" + body)

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        direct = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        url = await links.url_for(direct)
        assert await links.url_for(f"{direct}/a?b") == await links.url_for(f"{url}/a?b") == f"{url}/a?b"
        reader, writer = await asyncio.open_connection("127.0.0.1", urlsplit(url).port)
        with closing(writer):
            writer.write(head + body)
            response = await reader.read()
    assert received == [head + body] and links._interceptor().call.call_args.args[0].branch == ("a+b", "01")
    assert int(response.split()[1]) == (status or 502) and response.endswith(body) == bool(status)


@pytest.mark.parametrize("url", ["127.0.0.1:1", "https://127.0.0.1:1", "http://a:b@127.0.0.1:1", None])
async def test_wrong_urls(links, url):
    with pytest.raises(ValueError, match="needs a URL like"):
        await links.url_for(url)
