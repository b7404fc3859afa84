"""The trace context of an initiator reaches every participant, through the coordinator and the outbox."""

import asyncio
import subprocess
import sys

import pytest
from aiohttp import ClientSession

from quorumlog import Coordinator, RolledBack, SyncCoordinator, Tcc, Xa
from quorumlog._protocol.trace_context import TraceContext
from tests.library.outbox.kafka_broker import broker, read
from tests.library.tracing.conftest import OTHER, PARENT, TRACE_ID, traceparent
from tests.library.tracing.sagas import post, saga_of
from tests.support.coordinator import world as cluster
from tests.support.outbox_producer import largest_payload, until

__all__ = ["broker"]


async def trace_id(url: str, gid: str) -> str | None:
    async with ClientSession() as session, session.get(f"{url}/v1/transactions/{gid}") as response:
        return (await response.json())["trace_id"]


async def test_any_client_sends_it_as_headers_and_a_retry_may_have_another(url, participant) -> None:
    body = saga_of(participant).to_wire() | {"wait_result": True}
    states = ("tracestate", "a=1"), ("tracestate", "b=2")
    await post(f"{url}/api/dtmsvr/submit", body, ("TraceParent", PARENT), *states)
    await post(f"{url}/api/dtmsvr/submit", body, ("traceparent", OTHER))
    assert participant.calls == [("/a action", PARENT, "a=1,b=2")]
    assert await trace_id(url, "g") == TRACE_ID


async def test_json_rpc_has_the_same_headers(url, participant) -> None:
    params = saga_of(participant).to_wire() | {"wait_result": True}
    call = {"jsonrpc": "2.0", "id": "1", "method": "submit", "params": params}
    await post(f"{url}/api/json-rpc", call, ("traceparent", PARENT))
    assert participant.parents() == {"/a action": PARENT}


@pytest.mark.parametrize("values", [[], ["nonsense"], [PARENT, OTHER]])
async def test_without_a_valid_one_the_saga_runs_untraced(url, participant, values) -> None:
    body = saga_of(participant).to_wire() | {"wait_result": True}
    await post(f"{url}/api/dtmsvr/submit", body, *(("traceparent", each) for each in values))
    assert (participant.calls, await trace_id(url, "g")) == ([("/a action", "", "")], None)


async def test_a_saga_and_its_compensation_and_one_with_its_own_header(url, participant, sdk) -> None:
    saga = saga_of(participant)
    saga.step(f"{participant.url}/refuse", compensate=f"{participant.url}/b")
    async with Coordinator(url) as coordinator:
        with sdk.span("request") as request:
            with pytest.raises(RolledBack):
                await coordinator.run(saga)
            await until(lambda: len(participant.calls) == 4)
            await coordinator.run(saga_of(participant, "own", branch_headers={"Traceparent": OTHER}))
    assert [parent for _, parent, _ in participant.calls] == [traceparent(request)] * 4 + [OTHER]


async def test_both_phases_of_tcc_and_xa(url, participant, sdk) -> None:
    def tcc() -> None:
        with SyncCoordinator(url) as coordinator, coordinator.tcc(Tcc(gid="tcc")) as tries:
            tries.call(f"{participant.url}/tcc")

    with sdk.span("request") as request:
        await asyncio.to_thread(tcc)
        async with Coordinator(url) as coordinator, coordinator.xa(Xa(gid="xa")) as branches:
            await branches.call(f"{participant.url}/xa")
            branch = {"gid": "xa", "trans_type": "xa", "branch_id": "01", "url": f"{participant.url}/xa"}
            await post(f"{url}/api/dtmsvr/registerBranch", branch, ("traceparent", OTHER))
    await until(lambda: len(participant.calls) == 4)
    calls = ("/tcc try", "/tcc confirm", "/xa action", "/xa commit")
    assert participant.parents() == dict.fromkeys(calls, traceparent(request))


@pytest.mark.parametrize("event", ["write is done", "call is done"])
@cluster.virtually
async def test_a_node_that_takes_a_message_over_has_it_for_the_check_back_too(event, monkeypatch) -> None:
    async with cluster.World(2) as world:
        requests, answer = [], world.participants.answer
        monkeypatch.setattr(world.participants, "answer", lambda each: requests.append(each) or answer(each))
        message = cluster.message()
        message.trace, world.kill_at = TraceContext(PARENT, "a=1"), event
        await world.client.prepare(message)
        await world.finished("g")
        assert world.nodes[0].is_dead
    assert {each.branch_id for each in requests} == {"00", "01", "02"}
    assert all(each.headers == {"traceparent": PARENT, "tracestate": "a=1"} for each in requests)


async def test_each_outbox_message_has_its_own_and_not_the_relays(url, participant, producer, sdk) -> None:
    base = participant.url
    async with ClientSession() as session:
        await session.get(f"{url}/api/dtmsvr/subscribe", params={"topic": "t", "url": f"{base}/subscriber"})
    producer.add(f"{base}/untraced", [1])
    with sdk.span("request") as request:
        producer.add(f"{base}/plain", [1])
        producer.add("topic://t", [1])
        producer.add(
            f"{base}/fail", [1], reverse=f"{base}/undo", check_back=f"{base}/refuse#x", failures_max=1
        )
    with sdk.span("start of the service"):
        async with producer.relay(coordinator=url):
            await until(producer.is_done)
    calls = ("/plain action", "/subscriber action", "/fail msg", "/refuse msg", "/undo action")
    assert participant.parents() == dict.fromkeys(calls, traceparent(request)) | {"/untraced action": ""}


@pytest.mark.slow
async def test_a_kafka_record_has_it_unless_that_makes_it_too_large(producer, broker, sdk) -> None:
    with sdk.span("request") as request:
        producer.add("kafka://orders", [1, largest_payload("kafka://orders", "x", key="k")], key="k")
    async with producer.relay(kafka=broker):
        await until(producer.is_done)
    records = await asyncio.to_thread(read, broker, 2)
    assert [dict(each.headers()).get("traceparent") for each in records] == [
        traceparent(request).encode(),
        None,
    ]


@pytest.mark.slow
def test_the_library_does_not_import_open_telemetry() -> None:
    program = (
        "import sys, quorumlog; from quorumlog import outbox, testing, tracing, Workflows, Coordinator\n"
        "tracing.resume_trace(None); assert not tracing.current_trace() and not tracing.has_tracer()\n"
        "assert not [name for name in sys.modules if 'opentelemetry' in name]"
    )
    subprocess.run([sys.executable, "-c", program], check=True)
