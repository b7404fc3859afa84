"""Each of DTM's patterns over gRPC, with initiator and participant on grpcio."""

import asyncio
import time
from contextlib import suppress
from itertools import permutations

import grpc
import pytest
from google.protobuf.struct_pb2 import Struct
from google.protobuf.wrappers_pb2 import BytesValue
from grpc import StatusCode

from coordinator.api.dtm import WAIT_S
from tests.interop.dtm_client import BINARY, PAYLOAD, WorkflowFailed
from tests.interop.shop import REASON, SLOW_S
from tests.support.grpc_protos import dtm

pytestmark = pytest.mark.slow


def fails_with(code):
    return pytest.raises(grpc.aio.AioRpcError, match=f"StatusCode.{code.name}")


# --- sagas --------------------------------------------------------------------------------------------------


async def test_a_saga(client, shop):
    await client.stub.Submit(client.saga("Do", "Do"))
    assert await client.end() == "succeed Do:01:action Do:02:action"
    assert (shop.calls[0].data, shop.calls[0].metadata["dtm-trans_type"]) == (PAYLOAD, "saga")


async def test_a_saga_with_empty_messages_and_urls(client):
    await client.stub.Submit(client.saga(("Do", ""), "", ("Refuse", ""), payloads=[b"", PAYLOAD, b""]))
    assert await client.end() == "failed Do:01:action Refuse:03:action Undo:02:compensate"


async def test_waiting_for_a_saga_that_is_refused(client, shop):
    with fails_with(StatusCode.ABORTED) as caught:
        await client.stub.Submit(client.saga("Do", "Refuse", wait=True))
    assert caught.value.details() == REASON
    assert shop.story() == "Do:01:action Refuse:02:action Undo:02:compensate Undo:01:compensate"


async def test_waiting_for_a_saga_that_succeeds(client, shop):
    await client.stub.Submit(client.saga("Slow", wait=True))
    assert shop.story() == "Slow:01:action SlowEnd:01:action"


async def test_waiting_for_a_long_saga(client, shop):
    steps = int(WAIT_S / SLOW_S) + 3
    await client.stub.Submit(client.saga(*["Slow"] * steps, wait=True))
    assert shop.story().count("SlowEnd") == steps


async def test_steps_that_are_still_running_or_fail_are_retried(client):
    await client.stub.Submit(client.saga("Ongoing", "OldOngoing", "Flaky"))
    calls = ("Ongoing:01:action", "OldOngoing:02:action", "Flaky:03:action")
    assert await client.end() == " ".join(["succeed", *(f"{call} {call}" for call in calls)])


async def test_a_compensation_that_is_refused_is_retried(client):
    await client.stub.Submit(client.saga(("Refuse", "RefuseOnce")))
    assert await client.end() == "failed Refuse:01:action RefuseOnce:01:compensate RefuseOnce:01:compensate"


async def test_a_saga_with_a_retry_limit(client):
    await client.stub.Submit(client.saga("Broken", retry_limit=1))
    assert await client.end() == "failed Broken:01:action Broken:01:action Undo:01:compensate"


async def test_a_saga_with_a_timeout(client):
    await client.stub.Submit(client.saga("Broken", timeout_to_fail=2))
    assert (await client.end()).startswith("failed")


async def test_a_concurrent_saga(client, shop):
    both = asyncio.Barrier(2)
    shop.handlers["Meet"] = lambda *_: both.wait()
    custom = {"concurrent": True, "orders": {"2": [0, 1]}}
    await client.stub.Submit(client.saga("Meet", "Meet", "Do", custom=custom, request_timeout=60))
    assert (await client.end()).startswith("succeed")
    assert [call.name for call in shop.calls] == ["Meet", "Meet", "Do"]


async def test_a_saga_that_is_submitted_twice(client):
    for _ in range(2):
        await client.stub.Submit(client.saga("Slow"))
    assert await client.end() == "succeed Slow:01:action SlowEnd:01:action"


@pytest.mark.parametrize(
    ("metadata", "code"), [((), StatusCode.ALREADY_EXISTS), ([("quorumlog-fingerprint", "7")], StatusCode.OK)]
)
async def test_a_saga_with_a_map_is_built_again_while_it_runs(client, metadata, code):
    fruits = ("apples", "pears", "plums")
    entries = [Struct(fields={fruit: {"number_value": 1}}).SerializeToString() for fruit in fruits]
    sagas = [client.saga("Waiting", payloads=[b"".join(order)]) for order in permutations(entries)]
    codes = [await client.stub.Submit(saga, metadata=metadata).code() for saga in sagas]
    assert codes == [StatusCode.OK, *[code] * 5]


async def test_a_saga_whose_client_gives_up(client, shop):
    has_given_up = asyncio.Event()
    shop.handlers["Held"] = lambda *_: has_given_up.wait()
    saga = client.saga("Held", wait=True, request_timeout=60)
    await client.stub.Submit(client.saga("Held", request_timeout=60))
    with fails_with(StatusCode.DEADLINE_EXCEEDED):
        await client.stub.Submit(saga, timeout=1)
    has_given_up.set()
    assert await client.end() == "succeed Held:01:action"


async def test_a_saga_with_both_protocols(client, shop):
    await client.stub.Submit(client.saga("Do", ("/refuse", "/undo"), payloads=[PAYLOAD, b'{"amount":30}']))
    assert await client.end() == "failed Do:01:action refuse:02:action undo:02:compensate Undo:01:compensate"
    assert shop.calls[1].data == b'{"amount":30}'


async def test_protobuf_for_an_http_step(client, shop):
    await client.stub.Submit(client.saga("/do"))
    assert (await client.end(), shop.calls[0].data) == ("succeed do:01:action", PAYLOAD)


async def test_a_payload_of_600_kib(client, shop):
    payload = BytesValue(value=b"\xff" * (600 << 10)).SerializeToString()
    await client.stub.Submit(client.saga(("Do", ""), payloads=[payload]))
    assert await client.end() == "succeed Do:01:action"
    assert shop.calls[0].data == payload


async def test_a_request_with_gzip(client):
    saga = client.saga("Do", payloads=[bytes(10_000)])  # grpcio compresses only what becomes smaller
    await client.stub.Submit(saga, compression=grpc.Compression.Gzip)
    assert await client.end() == "succeed Do:01:action"


async def test_branch_headers(client, shop):
    headers = {"Authorization": "Bearer abc", "tenant_id": "7", "user-bin": "张三"}
    await client.stub.Submit(client.saga("Do", headers=headers, wait=True))
    expected = {"authorization": "Bearer abc", "tenant_id": "7", "user-bin": "张三".encode()}
    assert expected.items() <= shop.calls[0].metadata.items()


async def test_other_metadata_stays_with_the_coordinator(client, shop):
    await client.stub.Submit(
        client.saga("Do", wait=True), metadata=[("cookie", "private"), ("x-bin", BINARY)]
    )
    assert not {"cookie", "x-bin"} & shop.calls[0].metadata.keys()


async def test_the_trace_context_is_passed_on(client, shop):
    trace_id = "0af7651916cd43dd8448eb211c80319c"
    metadata = [("traceparent", f"00-{trace_id}-b7ad6b7169203331-01")]
    await client.stub.Submit(client.saga("Do", wait=True), metadata=metadata)
    assert trace_id in shop.calls[0].metadata["traceparent"]


# --- TCC ----------------------------------------------------------------------------------------------------


async def test_tcc_is_confirmed(client, shop):
    async with client.two_phases("tcc"):
        await client.reserve("01")
    assert (await client.end(), shop.calls[1].data) == ("succeed Try:01:try Confirm:01:confirm", PAYLOAD)


async def test_tcc_is_cancelled(client, shop):
    with fails_with(StatusCode.ABORTED):
        async with client.two_phases("tcc"):
            await client.reserve("01")
            await client.reserve("02", "Refuse")
    assert (await client.end()).startswith("failed") and shop.story().count("Cancel:") == 2
    assert (await client.query())["rollback_reason"] == REASON


async def test_tcc_with_a_nested_branch(client, shop):
    shop.handlers["Nested"] = lambda *_: client.reserve("0101")
    async with client.two_phases("tcc"):
        await client.reserve("01", "Nested")
    assert (await client.end()).startswith("succeed")
    assert {call.branch_id for call in shop.calls if call.name == "Confirm"} == {"01", "0101"}


async def test_waiting_for_tcc_with_headers(client, shop):
    async with client.two_phases("tcc", wait=True, headers={"tenant": "7"}):
        await client.reserve("01", confirm="Slow")
    assert shop.story() == "Try:01:try Slow:01:confirm SlowEnd:01:confirm"
    assert shop.calls[1].metadata["tenant"] == "7"


async def test_tcc_that_times_out(client):
    with fails_with(StatusCode.ABORTED):
        async with client.two_phases("tcc", timeout_to_fail=3):
            await client.reserve("01")
            assert await client.end() == "failed Try:01:try Cancel:01:cancel"
            with fails_with(StatusCode.ABORTED):
                await client.reserve("02")


# --- messages -----------------------------------------------------------------------------------------------


async def test_a_message(client):
    await client.stub.Submit(client.message("Do"))
    assert await client.end() == "succeed Do:01:action"


async def test_a_message_with_a_delay(client):
    began_s = time.monotonic()
    await client.stub.Submit(client.message("Do", custom={"delay": 2}))
    assert await client.end() == "succeed Do:01:action"
    assert time.monotonic() - began_s > 1.9


@pytest.mark.parametrize(("decision", "end"), [("Submit", "succeed Do:01:action"), ("Abort", "failed")])
async def test_a_message_whose_sender_decides(client, decision, end):
    message = client.message("Do", check_back="Ask")
    await client.stub.Prepare(message)
    await getattr(client.stub, decision)(message)
    assert await client.end() == end


@pytest.mark.parametrize(
    ("check_back", "end"),
    [("Ongoing", "succeed Ongoing:00:msg Ongoing:00:msg Do:01:action"), ("Refuse", "failed Refuse:00:msg")],
)
async def test_a_message_whose_check_back_decides(client, check_back, end):
    await client.stub.Prepare(client.message("Do", check_back=check_back, timeout_to_fail=1))
    assert await client.end() == end


async def test_a_topic(client, shop):
    for name in ("A", "B", "/c"):
        await client.stub.Subscribe(dtm.Topic(name="orders", url=shop.url(name), remark="备注"))
    await client.stub.Unsubscribe(dtm.Topic(name="orders", url=shop.url("B")))
    await client.stub.Submit(client.message("topic://orders", wait=True))
    assert sorted((call.name, call.data) for call in shop.calls) == [("A", PAYLOAD), ("c", PAYLOAD)]
    await client.stub.DeleteTopic(dtm.Topic(name="orders"))


# --- workflows ----------------------------------------------------------------------------------------------


@pytest.fixture
def resumes(client, shop):
    async def execute(data, context):
        with suppress(WorkflowFailed):
            await client.workflow(BytesValue.FromString(data).value)

    shop.handlers["Execute"] = execute


async def test_a_workflow(client):
    assert [await client.workflow(b"Do Do") for _ in range(2)] == [BINARY * 2] * 2
    assert await client.end() == "succeed Do:01:action Do:02:action"


async def test_a_workflow_that_is_refused(client):
    for _ in range(2):
        with pytest.raises(WorkflowFailed, match=REASON):
            await client.workflow(b"Do Refuse")
    assert await client.end() == "failed Do:01:action Refuse:02:action Undo:01:rollback"


async def test_a_workflow_is_resumed(client, shop, resumes):
    with fails_with(StatusCode.UNKNOWN):
        await client.workflow(b"Do Flaky Ongoing " + BINARY)
    calls = "Do:01:action Flaky:02:action Flaky:02:action Ongoing:03:action Ongoing:03:action"
    assert (await client.end(), shop.calls[4].data) == (f"succeed {calls}", BINARY * 3)


async def test_a_workflow_is_resumed_and_then_refused(client, resumes):
    with fails_with(StatusCode.UNKNOWN):
        await client.workflow(b"Flaky Refuse")
    assert await client.end() == "failed Flaky:01:action Flaky:01:action Refuse:02:action Undo:01:rollback"
