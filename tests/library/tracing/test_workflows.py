"""Each attempt of a step is a span in the trace of whoever has started its workflow."""

import asyncio
from contextlib import closing

import pytest
from opentelemetry.trace import StatusCode

from quorumlog import (
    Coordinator,
    Refused,
    Retry,
    SyncWorkflowClient,
    SyncWorkflows,
    WorkflowClient,
    Workflows,
    tracing,
)
from tests.library.tracing.conftest import PARENT, traceparent
from tests.library.tracing.sagas import post, saga_of
from tests.library.workflows.world import Process, outcome, run_for, virtually
from tests.support.outbox_producer import until

SECRET = "4111-1111"


def take(*_) -> None: ...
def give_back(*_) -> None: ...


def refuse() -> None:
    raise Refused(SECRET)


def names(spans) -> list[str]:
    return [each.name for each in spans]


def are_children(spans, parent) -> bool:
    context = parent.get_span_context()
    return {(each.parent.trace_id, each.parent.span_id) for each in spans} == {
        (context.trace_id, context.span_id)
    }


@virtually
async def test_the_next_worker_continues_the_trace_and_its_replay_emits_nothing(world, sdk) -> None:
    async def order(run) -> None:
        await run.step(take, undo=give_back)
        await run.now()
        await run.sleep(5)
        await run.step(refuse)

    world.fault_at = "timer is stored"
    with sdk.span("request") as request:
        await run_for(1, world, order)
    assert (world.fault_at, names(sdk.spans())) == (None, ["step take"])
    with sdk.span("a retry of the request"):
        assert await outcome(world, order) == f"rolled back: {SECRET}"
    assert names(sdk.spans()) == ["step take", "step refuse", "undo give_back"]
    assert are_children(sdk.spans(), request)


@virtually
async def test_each_attempt_is_a_span_with_its_error_and_without_values(world, sdk) -> None:
    errors = [ValueError(SECRET), None]

    async def charge(card: str) -> str:
        if not errors:
            return card
        if error := errors.pop(0):
            raise error
        await asyncio.sleep(60)

    async def order(run, card: str) -> str:
        return await run.step(charge, card, name="charge", timeout_s=1, retry=Retry(attempts=3))

    assert await outcome(world, order, SECRET) == SECRET
    failed, _, done = spans = sdk.spans()
    assert [each.attributes.get("error.type") for each in spans] == ["ValueError", "TimeoutError", None]
    assert [each.status.status_code for each in spans] == [StatusCode.ERROR] * 2 + [StatusCode.UNSET]
    assert ", in charge\nValueError" in failed.events[0].attributes["exception.stacktrace"]
    assert done.attributes == {
        "quorumlog.workflow.id": "1",
        "quorumlog.workflow.function": "order",
        "quorumlog.step.id": "01",
        "quorumlog.step.attempt": 3,
    }
    assert SECRET not in "".join(each.to_json() for each in spans)


@virtually
async def test_children_share_the_trace_also_after_a_suspension(world, sdk, early_suspension) -> None:
    flows = Workflows("shop")

    @flows.workflow
    async def child(run) -> None:
        await run.sleep(30)
        await run.step(take)

    @flows.workflow
    async def parent(run) -> None:
        await run.step(child.run, "in-a-step")
        await child.run("in-the-function")

    async with Process(world, flows):
        with sdk.span("request") as request:
            await parent.run("1")
    assert "suspend" in world.events
    assert {each.context.trace_id for each in sdk.spans()} == {request.get_span_context().trace_id}
    assert names(sdk.spans()).count("step take") == 2
    assert all(each.status.is_ok for each in sdk.spans())


@virtually
async def test_an_untraced_workflow_does_not_join_the_span_in_which_its_worker_began(world, sdk) -> None:
    async def order(run) -> None:
        await run.step(take)

    flows = Workflows("shop")
    workflow, process = flows.workflow(order), Process(world, flows)
    with sdk.span("start of the service"):
        await process.__aenter__()
    await workflow.run("1")
    await process.__aexit__()
    assert [each.parent for each in sdk.spans()] == [None]


async def test_blocking_steps_and_posts_run_in_their_spans(url, participant, producer, sdk) -> None:
    flows = SyncWorkflows("shop", url)

    def query(*_) -> None:
        with sdk.span("query"):
            pass

    @flows.workflow
    def order(run) -> None:
        run.step(query, name="a")
        run.transaction(producer.connect, query, name="b")
        run.post(f"{participant.url}/pay?key={SECRET}")

    def call() -> None:
        with flows, SyncWorkflowClient("shop", url) as shop, sdk.span("request"):
            shop.run(order, "1")

    await asyncio.to_thread(call)
    (first, second, request), (step, transaction, posted) = sdk.spans("service"), sdk.spans()
    assert names(sdk.spans()) == ["step a", "transaction b", f"post {participant.url}/pay"]
    assert are_children(sdk.spans(), request)
    assert (first.parent, second.parent) == (step.context, transaction.context)
    assert participant.parents() == {"/pay action": traceparent(posted)}


async def test_a_start_through_the_outbox_has_the_trace_of_its_commit(url, producer, sdk) -> None:
    flows = Workflows("shop", url)

    @flows.workflow
    async def order(run) -> None:
        await run.step(take)

    async with WorkflowClient("shop", url) as shop, flows, producer.relay(coordinator=url):
        with sdk.span("request") as request, closing(producer.connect()) as connection, connection:
            shop.start_in_transaction(connection, order, "1")
        await until(producer.is_done)
        await shop.result("1")
    assert are_children(sdk.spans(), request)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("api", [tracing._API, "a module that is not installed"])
async def test_a_worker_without_an_sdk_passes_it_on(url, participant, monkeypatch, api) -> None:
    monkeypatch.setattr(tracing, "_API", api)
    flows, coordinator = Workflows("shop", url), Coordinator(url)

    async def submit() -> None:
        await coordinator.run(saga_of(participant))

    @flows.workflow
    async def child(run) -> None:
        await run.post(f"{participant.url}/child")

    @flows.workflow
    async def order(run) -> None:
        await run.step(submit)
        await child.run("2")

    start = {"service": "shop", "gid": "1", "function": "order", "arguments": "[[], {}]"}
    await post(f"{url}/v1/workflows/start", start, ("traceparent", PARENT), ("tracestate", "a=1"))
    async with coordinator, flows:
        await order.result("1")
    assert participant.calls == [("/a action", PARENT, "a=1"), ("/child action", PARENT, "a=1")]
