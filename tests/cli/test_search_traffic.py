"""Which traffic of a run gets cases, when a held request arrives, and what the timeline shows."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from kvstore.client import Client, LeaseStatus
from kvstore.pb import rpc_pb2
from quorumlog_cli.testing.connections import Sent
from quorumlog_cli.testing.requests import Request
from quorumlog_cli.testing.responses import Response
from quorumlog_cli.testing.search import partitions, slow
from quorumlog_cli.testing.search.cases import Case, generate_cases
from quorumlog_cli.testing.search.events import Events
from quorumlog_cli.testing.search.injector import Injector
from quorumlog_cli.testing.search.search import Options
from quorumlog_cli.testing.search.timeline import Timeline
from tests.support.kvstore.helpers import until


def request(method, **fields):
    return Request("", f"/s/{method}", getattr(rpc_pb2, f"{method}Request")(**fields).SerializeToString())


def sent(request):
    return Sent(request, 1, b"")


def exchange(request, port=1):
    conversation = Mock(node_port=port, splice=Mock(is_aborted=False))
    return Mock(
        request=request, sent=sent(request), conversation=conversation, is_awaited=True, deliver=AsyncMock()
    )


def response(request, revision=0):
    return Response(request, rpc_pb2.PutResponse(header={"revision": revision}).SerializeToString())


PUT, GET = request("Put", key=b"a", value=b"secret"), request("Range", key=b"a")
WATCH = request("Watch", create_request={"key": b"a"})


def test_only_the_first_renewal_of_each_lease_gets_cases():
    events = Events()
    found = [
        events.on_request(sent(request("LeaseKeepAlive", ID=n)), is_from_block=False) for n in (7, 7, 3, 7)
    ]
    assert [event and event.numbers[b""] for event in found] == [1, None, 2, None]


async def test_a_holders_check_of_its_lock_gets_no_cases():
    client = Client("127.0.0.1:1")
    client._calls.read = AsyncMock(return_value=rpc_pb2.RangeResponse())
    lock = client.lock("job")
    lock.token = 7
    await lock._is_first()
    check = Request("", "/s/Range", client._calls.read.call_args.args[1].SerializeToString())
    assert Events().on_request(sent(check), is_from_block=False) is None


@pytest.mark.parametrize("order", [(7, 3, 5), (5, 3, 7)])
async def test_the_holder_of_a_lock_loses_its_lease_first_whoever_renews_first(order):
    injector = Injector(Mock(_members=list, _recorder=Mock(start_revision=1)), Mock(), None, Options(), ())
    for lease, revision in (3, 11), (7, 10), (7, 12):
        await injector.after_message(Mock(), response(request("Put", key=b"a", lease=lease), revision))
    renewals = [sent(request("LeaseKeepAlive", ID=lease)) for lease in order]
    events = [injector.events.on_request(each, is_from_block=False) for each in renewals]
    cases = [
        case for case, _ in generate_cases(events, events, size=1, timeout_s=60, kinds=["expired lease"])
    ]
    assert [each.request.leases for case in cases for each in events if case.matches(each)] == [{7}, {3}, {5}]
    assert str(cases[0]) == "lease_keep_alive:attached:1:expired-lease"


@pytest.mark.parametrize(
    ("case", "held"),
    [("lease_keep_alive:1:expired-lease", request("LeaseKeepAlive", ID=7)), ("put:1:late-request", PUT)],
)
@pytest.mark.parametrize("blocks_loop", [False, True])
async def test_a_block_waits_for_the_lookup_of_leases_unless_it_blocks_a_loop(case, held, blocks_loop):
    cluster = Mock(_members=lambda: [Mock(client_port=1)], _recorder=Mock(start_revision=1, exempt={}))
    listed = asyncio.get_running_loop().create_future()
    store = AsyncMock(lease_list=Mock(return_value=listed))
    store.lease_status.return_value = LeaseStatus(7, 1000, 1000, ())
    injector = Injector(cluster, store, Case.parse(case), Options(), ())
    injector.is_armed = True
    own = exchange(held)
    injecting = asyncio.create_task(injector.before_request(own))
    await until(lambda: store.lease_list.called or injecting.done())
    entering = asyncio.create_task(injector.pause(blocks_loop=blocks_loop))
    if blocks_loop:
        await until(entering.done)
    listed.set_result([7])
    await injecting
    assert bool(injector.injected_at) == own.hold.called == (not entering.done()) == (not blocks_loop)
    await injector.end()
    await entering


def test_a_block_hides_only_the_events_of_its_own_watches_and_only_while_it_lasts():
    events, older, own = Events(), sent(WATCH), sent(WATCH)
    events.on_request(older, is_from_block=False)
    events.pauses += 1
    assert not events.on_request(own, is_from_block=False) and not events.on_watch_event(own)
    assert events.on_watch_event(older).numbers[b"a"] == 1
    events.resume()
    assert events.on_watch_event(own).numbers[b"a"] == 2


def test_a_hidden_write_may_be_the_applications_unless_it_is_setup_or_the_blocks_own():
    events = Events()
    for events.pauses, each, is_from_block in (1, PUT, 0), (0, GET, 0), (1, GET, 0), (1, PUT, 1), (1, PUT, 0):
        events.on_request(sent(each), is_from_block=is_from_block)
    assert [each.may_be_app_write for each in events.hidden] == [False, False, False, True]


@pytest.mark.parametrize("held", [PUT, GET, WATCH], ids=str)
async def test_only_a_write_that_takes_effect_overtakes_a_slow_request(held):
    fault = slow.SlowRequest(own := exchange(held), 1000, Mock())
    failed_txn = request("Txn", success=[{"request_put": {"key": b"a"}}])
    for other in GET, request("Put", key=b"b"), failed_txn:
        await fault.after_message(response(other))
    await fault.after_message(Response(PUT, b"", "no leader"))
    own.deliver.assert_not_called()
    await fault.after_message(response(PUT))
    await fault.run()
    own.deliver.assert_awaited_once()


async def test_a_slow_write_arrives_before_what_its_client_does_about_the_timeout():
    fault = slow.SlowRequest(own := exchange(PUT), 1000, Mock())
    await fault.before_request(exchange(GET))
    own.deliver.assert_not_called()
    own.is_awaited = False
    await fault.before_request(exchange(GET))
    own.deliver.assert_awaited_once()


async def test_a_slow_read_is_slow_at_the_other_nodes_too():
    fault = slow.SlowRequest(exchange(GET), 1000, Mock())
    others = exchange(GET, port=2), exchange(GET), exchange(PUT, port=2)
    for other in others:
        await fault.before_request(other)
    await fault.after_message(response(PUT))
    assert [(each.hold.call_count, each.release.call_count) for each in others] == [(1, 1), (0, 0), (0, 0)]


@pytest.mark.parametrize("kind", [slow.SlowRequest, slow.AbandonedWrite])
async def test_a_patient_client_gets_its_response_and_the_summary_says_so(kind):
    fault = kind(own := exchange(PUT), 0.001, Mock())
    await fault.run()
    assert own.deliver.await_count == 1 and "hold_s" in fault.remark


async def test_a_request_that_is_still_held_at_the_end_is_released_and_noted():
    fault = slow.SlowRequest(own := exchange(PUT), 1000, timeline := Mock())
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await fault.run()
    assert own.release.called and "the test ends" in timeline.note.call_args.args[0]


@pytest.mark.parametrize("is_retried", [False, True])
async def test_an_abandoned_write_arrives_after_its_retry_or_never(monkeypatch, is_retried):
    monkeypatch.setattr(slow, "GRACE_S", 0)
    fault = slow.AbandonedWrite(own := exchange(PUT), 1000, Mock())
    await fault.after_message(response(PUT))
    own.is_awaited = False
    await fault.before_request(exchange(PUT))
    own.deliver.assert_not_called()
    if is_retried:
        await fault.after_message(response(PUT))
    await fault.run()
    assert own.deliver.await_count == is_retried


@pytest.mark.parametrize("end", ["checks", "limit", "test"])
async def test_a_partition_lasts_until_the_checks_its_limit_or_the_end_of_the_test(end):
    nodes = [SimpleNamespace(name=name) for name in ("n1", "n2", "n3")]
    cluster, timeline = Mock(nodes=nodes, _members=list), Timeline({})
    fault = partitions.Partition(cluster, timeline, ["n2"], 0.001 if end == "limit" else 1000)
    running = asyncio.create_task(fault.run())
    await fault.has_begun.wait()
    cluster.partition.assert_called_once_with([nodes[1]])
    cluster._heal_peer_links.assert_not_called()
    if end == "checks":
        fault.begin_checks()
    elif end == "test":
        running.cancel()
    await asyncio.wait([running])
    cluster._heal_peer_links.assert_called_once()
    assert ("partition_s" in (fault.remark or "")) == (end == "limit")
    assert "n2 | n1 n3" in timeline.render({})[0]


def test_serializable_reads_are_marked():
    stale = {"key": b"a", "serializable": True}
    read, write = {"request_range": stale}, {"request_put": {"key": b"a"}}
    assert (str(GET), str(request("Range", **stale))) == ('range "a"', 'serializable range "a"')
    assert str(request("Txn", success=[read])) == 'serializable txn "a"'
    assert str(request("Txn", success=[read], failure=[write])) == 'txn "a"'


def test_the_timeline_has_requests_the_fault_responses_and_changes_but_no_values():
    timeline, first, retry = Timeline({1: "n1"}), exchange(PUT), exchange(PUT)
    timeline.request(first)
    timeline.note("lost response")
    first.conversation.splice.is_aborted = True
    timeline.response(first, response(PUT, 2))
    timeline.request(retry)
    timeline.response(retry, response(PUT, 3))
    changes = {revision: [Mock(kind="PUT", kv=Mock(key=b"a"))] for revision in (2, 3)}
    assert [" ".join(line[9:].split()) for line in timeline.render(changes)] == [
        'connection 1 to n1 put "a"',
        "FAULT lost response",
        'store revision 2: put "a"',
        'connection 1 to n1 (put "a") -> ok, revision 2: NOT RECEIVED, the connection is closed',
        'connection 2 to n1 put "a" -> ok, revision 3',
        'store revision 3: put "a"',
    ]


def test_the_timeline_of_a_long_run_is_short():
    timeline, put, get = Timeline({1: "n1"}), exchange(PUT), exchange(GET)
    for each in [put, get] * 50:
        timeline.request(each)
    timeline.note("the fault")
    for each in [get] * 50 + [put, get] * 50:
        timeline.request(each)
    text = "\n".join(timeline.render({}))
    assert text.count("\n") < 40 and "the fault" in text and "and 47 more" in text
