"""The search at calls to participants: the proxy, the faults, and which calls get cases."""

import asyncio
import gzip
import json
import time
from contextlib import AsyncExitStack, closing
from unittest.mock import AsyncMock, Mock
from urllib.parse import urlsplit

import pytest

from quorumlog import Saga
from quorumlog_cli.testing.exchanges import Interceptor
from quorumlog_cli.testing.participant_links import ParticipantLinks
from quorumlog_cli.testing.requests import Call, Reply, json_fields
from quorumlog_cli.testing.search import call_faults
from quorumlog_cli.testing.search.cases import ACTION_KINDS, ENDED_TOO_SOON, Case, generate_cases
from quorumlog_cli.testing.search.injector import Injector
from quorumlog_cli.testing.search.search import Options
from quorumlog_cli.testing.search.transactions import Transactions

URL = "http://127.0.0.1:1/pay"


def saga(compensate=URL, check_back="", **options):
    return Saga(gid="g", **options).step(URL, compensate=compensate, check_back=check_back)


class Service:
    """An injector, and the calls that get through it."""

    def __init__(self, case=None, transaction=None, delay_s=0, **options):
        cluster = Mock(_members=list, _recorder=Mock(start_revision=1))
        case = case and Case.parse(case)._replace(delay_s=delay_s)
        self.injector = Injector(cluster, Mock(), case, Options(**options), ())
        self.injector.is_armed = True
        self.injector.transactions.note(transaction.to_wire() if transaction else {})
        self.received = []
        self.running = self.running_max = 0

    async def call(self, op, gid="g", branch="01", kind="saga", status=200):
        async def forward():
            self.received.append(op)
            self.running += 1
            self.running_max = max(self.running_max, self.running)
            await asyncio.sleep(0)
            self.running -= 1
            return Reply(status)

        return (await self.injector.call(Call("POST", "/pay", b"", 1, gid, kind, branch, op), forward)).status


async def test_the_checks_wait_until_a_call_whose_response_was_lost_is_repeated(monkeypatch):
    monkeypatch.setattr(call_faults, "GRACE_S", 0)
    service = Service("call:01/action:1:lost-response")
    assert await service.call("action") == 502 and service.received == ["action"]
    assert await service.call("action", gid="other") == await service.call("action", branch="02") == 200
    checks = asyncio.create_task(service.injector.pause(blocks_loop=False))
    await asyncio.wait([checks], timeout=0.05)
    assert not checks.done() and service.injector.fault.skip_reason == ENDED_TOO_SOON
    assert await service.call("action") == 200
    await checks
    assert not service.injector.fault.skip_reason and not service.injector.fault.remark


@pytest.mark.parametrize("kind", ["lost-response", "late-action"])
async def test_the_checks_do_not_wait_forever_and_the_summary_says_so(kind):
    service = Service(f"call:1:{kind}", timeout_s=0.01)
    await service.call("action")
    await service.injector.pause(blocks_loop=False)
    assert service.injector.fault.remark and not service.injector.fault.skip_reason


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


@pytest.mark.parametrize(("kind", "op"), [("msg", "action"), ("tcc", "confirm"), ("saga", "compensate")])
async def test_a_slow_call_is_overtaken_and_then_overlaps_with_its_retry(kind, op):
    service = Service("call:1:slow-call")
    assert await service.call(op, kind=kind) == 504
    assert await service.call("other", gid="later") == await service.call("check-back") == 200
    assert await service.call(op, kind=kind, status=425) == 425 and not service.injector.fault.delay_s
    assert service.received == ["other", "check-back", op, op] and service.running_max == 2
    assert await service.call(op, kind=kind) == 200 and service.injector.fault.delay_s
    await service.injector.end()
    assert service.received.count(op) == 3


@pytest.mark.parametrize("has_ended", [False, True])
async def test_the_control_run_delivers_as_late_but_in_order_and_nothing_after_its_end(
    monkeypatch, has_ended
):
    monkeypatch.setattr(call_faults, "GRACE_S", 0)
    service, began_s = Service("call:1:slow-call", delay_s=0.02), time.monotonic()
    assert await service.call("first") == 504
    await asyncio.sleep(0)
    calls = [service.call("second", gid="2"), service.call("third", gid="3"), service.call("first")]
    await asyncio.gather(*calls, *[service.injector.end()] if has_ended else [])
    await service.injector.end()
    assert service.received == ([] if has_ended else ["first", "second", "third"])
    assert service.running_max < 2 and time.monotonic() - began_s >= 0.02


async def test_only_a_call_that_its_caller_repeats_unasked_is_slow():
    service = Service(None, saga(check_back=URL))
    await service.call("action")
    await service.call("compensate")
    for kind, op in ("tcc", "try"), ("tcc", "cancel"), ("xa", "action"), ("xa", "commit"), ("msg", "action"):
        await service.call(op, gid=kind, kind=kind)
    await service.injector.end()
    events = service.injector.events.recorded
    found = generate_cases(events, events, size=1, timeout_s=60, kinds=["slow call"])
    assert [not reason for _, reason in found] == [False, True, False, True, False, True, True]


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
    events = service.injector.events.recorded
    found = generate_cases(
        events, events, size=3, timeout_s=60, kinds=Options(faults="all", partitions=True).kinds
    )
    cases = [case for case, reason in found if not reason and case.kind != "slow call"]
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
    events = service.injector.events.recorded
    [found] = {why for _, why in generate_cases(events, events, size=1, timeout_s=60, kinds=ACTION_KINDS)}
    assert found.endswith(reason) if reason else not found


async def test_a_block_hides_only_the_calls_of_its_own_transactions():
    service = Service()
    events = service.injector.events
    await service.call("", gid="")
    events.on_transaction("earlier")
    events.pauses += 1
    for gid in "earlier", "own", "":
        await service.call("action", gid=gid)
    assert [each.request.gid for each in (*events.recorded, *events.hidden)] == ["earlier", "own"]
    assert len(events.recorded) == service.injector.plain_requests == 1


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
