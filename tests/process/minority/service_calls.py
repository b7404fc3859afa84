"""The rows for the library for services and for `quorumlog tx`."""

import asyncio
import json
import sqlite3
from contextlib import closing
from functools import partial
from unittest import mock

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from quorumlog import (
    Coordinator,
    Message,
    RolledBack,
    Saga,
    Schedule,
    SyncCoordinator,
    SyncWorkflowClient,
    SyncWorkflows,
    Tcc,
    WorkflowClient,
    Workflows,
    Xa,
    create_table,
    nodes,
)
from tests.process.minority.case import TIMEOUT_S, Case
from tests.support.outbox_producer import Producer
from tests.support.ports import free_port

PATIENT = {"timeout_to_fail_s": 600, "request_timeout_s": TIMEOUT_S}
QUICK_RETRIES = {"retry_interval_s": 1}


async def fault(case: Case) -> None:
    nodes._health_of.cache_clear()  # or the process would avoid the node because of an earlier fault
    await case.fault()


class Shop:
    """A participant that records its calls, and a client of the coordinator. Calls may be repeated."""

    async def open(self, case: Case) -> Shop:
        self.case, self.calls = case, set()
        self.is_called, self.may_answer = asyncio.Event(), asyncio.Event()
        app = web.Application()
        app.router.add_post("/{what}", self._handle)
        server = await case.stack.enter_async_context(TestServer(app, port=free_port()))
        self.url = f"http://127.0.0.1:{server.port}"
        self.client = await case.stack.enter_async_context(
            Coordinator(case.coordinator_urls, timeout_s=TIMEOUT_S)
        )
        return self

    async def _handle(self, request: web.Request) -> web.Response:
        what, query = request.match_info["what"], request.query
        self.is_called.set()
        if what == "slow":
            await self.may_answer.wait()
        if what == "branch" and query["op"] == "action":  # as `xa_branch` does, which would need a database
            await fault(self.case)
            ids = {name: query[name] for name in ("gid", "trans_type", "branch_id")}
            async with Coordinator(self.case.coordinator_urls, timeout_s=TIMEOUT_S) as new:
                await new.register(ids | {"url": query["phase2_url"]})
        self.calls.add(f"{query['branch_id']} {query['op']}")
        return web.json_response({}, status=409 if what == "refuse" else 200)

    def saga(self, *steps: str) -> Saga:
        saga = Saga(gid=self.case.name, **QUICK_RETRIES)
        for step in steps:
            saga.step(f"{self.url}/{step}", compensate=f"{self.url}/undo")
        return saga

    async def expect(self, status: str, *calls: str) -> None:
        while (found := await self.client.find(self.case.name)).status not in ("succeed", "failed"):  # noqa: ASYNC110
            await asyncio.sleep(0.2)
        assert (found.status, self.calls) == (status, {*calls})


async def saga(case: Case) -> None:
    shop = await Shop().open(case)
    await fault(case)
    await shop.client.run(shop.saga("take", "pay"))
    await shop.expect("succeed", "01 action", "02 action")


async def saga_in_progress(case: Case) -> None:
    shop = await Shop().open(case)
    running = asyncio.create_task(shop.client.run(shop.saga("slow", "pay")))
    await shop.is_called.wait()
    await fault(case)
    shop.may_answer.set()
    await running
    await shop.expect("succeed", "01 action", "02 action")


async def refused_saga(case: Case) -> None:
    shop = await Shop().open(case)
    await fault(case)
    with pytest.raises(RolledBack):
        await shop.client.run(shop.saga("refuse"))
    await shop.expect("failed", "01 action", "01 compensate")


async def blocking_submit(case: Case) -> None:
    shop = await Shop().open(case)
    await fault(case)
    with SyncCoordinator(case.coordinator_urls, timeout_s=TIMEOUT_S) as client:
        await asyncio.to_thread(client.submit, shop.saga("take"))
    await shop.expect("succeed", "01 action")


async def find(case: Case) -> None:
    shop = await Shop().open(case)
    await shop.client.run(shop.saga("take"))
    await fault(case)
    await shop.expect("succeed", "01 action")


async def tcc(case: Case) -> None:
    shop = await Shop().open(case)
    async with shop.client.tcc(Tcc(gid=case.name, **PATIENT, **QUICK_RETRIES)) as tries:
        await fault(case)
        await tries.call(*[f"{shop.url}/seat"] * 3)
    await shop.expect("succeed", "01 try", "01 confirm")


async def aborted_tcc(case: Case) -> None:
    shop = await Shop().open(case)
    with pytest.raises(KeyError):
        async with shop.client.tcc(Tcc(gid=case.name, **PATIENT, **QUICK_RETRIES)) as tries:
            await tries.call(*[f"{shop.url}/seat"] * 3)
            await fault(case)
            raise KeyError
    await shop.expect("failed", "01 try", "01 cancel")


async def xa(case: Case) -> None:
    """The fault begins just before the branch registers, which may be long after the call."""
    shop = await Shop().open(case)
    async with shop.client.xa(Xa(gid=case.name, **PATIENT)) as branches:
        await branches.call(f"{shop.url}/branch")
    await shop.expect("succeed", "01 action", "01 commit")


async def message(case: Case) -> None:
    shop, connect, commits = await Shop().open(case), partial(sqlite3.connect, case.folder / "sender"), []
    await asyncio.to_thread(create_table, connect)
    await fault(case)
    sent = Message(check_back=f"{shop.url}/check", gid=case.name, **PATIENT, **QUICK_RETRIES)
    sent.step(f"{shop.url}/mail")
    await shop.client.send(sent, connect, commits.append)
    await shop.expect("succeed", "01 action")
    assert len(commits) == 1


async def collect(run) -> list[str]:
    """Return the messages that come before "end"."""
    notes = []
    while (note := await run.receive("note")) != "end":
        notes.append(note)
    return notes


async def approve(run) -> str:
    await run.set_progress("waiting")
    return await run.event("verdict")


async def service(case: Case) -> WorkflowClient:
    """Start a worker, and return a client of its service."""
    flows = Workflows(case.name, case.coordinator_urls)
    flows.workflow(collect)
    flows.workflow(approve)
    await case.stack.enter_async_context(flows)
    return await case.stack.enter_async_context(WorkflowClient(case.name, case.coordinator_urls))


async def workflow_message(case: Case) -> None:
    client = await service(case)
    await client.start(collect, case.name)
    await fault(case)
    for note in "once", "end":
        await client.send_message(case.name, "note", note)
    assert await client.result(case.name) == ["once"]


async def awaited_workflow(case: Case) -> None:
    """The caller has other URLs than the rest of the process, so it must notice the fault by itself."""
    client = await service(case)
    await client.start(approve, case.name)
    async with WorkflowClient(case.name, case.coordinator_urls[:2]) as caller:
        waiting = asyncio.create_task(caller.result(case.name))
        while await caller.progress(case.name) != "waiting":  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        await fault(case)
        await client.send(case.name, "verdict", "yes")
        assert await waiting == "yes"


async def cancelled_workflow(case: Case) -> None:
    client = await service(case)
    await client.start(approve, case.name)
    await fault(case)
    await client.cancel(case.name)
    with pytest.raises(RolledBack):
        await client.result(case.name)
    assert await client.status(case.name) == "rolled back"


async def next_heartbeat(flows: Workflows) -> None:
    """Wait until the coordinator has accepted a heartbeat that is not sent yet."""
    connection, is_accepted = flows._worker.connection, asyncio.Event()

    async def heartbeat(body, send=connection.heartbeat):
        news = await send(body)
        is_accepted.set()
        return news

    with mock.patch.object(connection, "heartbeat", heartbeat):
        await is_accepted.wait()


async def running_step(case: Case) -> None:
    """Its worker keeps its lease and its lock, so the other worker does not repeat the step."""
    attempts, has_begun, may_end = [], asyncio.Event(), asyncio.Event()

    async def work() -> None:
        attempts.append(None)
        has_begun.set()
        await may_end.wait()

    async def job(run) -> None:
        await run.lock("printer")
        await run.step(work)

    owner = Workflows(case.name, case.coordinator_urls, patience_s=TIMEOUT_S)
    rival = Workflows(case.name, case.coordinator_urls[1:], patience_s=TIMEOUT_S)
    workflow, _ = owner.workflow(job), rival.workflow(job)
    async with owner, rival:
        await workflow.start(case.name)
        await has_begun.wait()
        await fault(case)
        await workflow.schedule(case.name, Schedule("@yearly"))
        await workflow.unschedule(case.name)
        await next_heartbeat(owner)
        await case.recovery()
        may_end.set()
        await workflow.result(case.name)
    assert len(attempts) == 1


async def blocking_worker_and_client(case: Case) -> None:
    flows, steps = SyncWorkflows(case.name, case.coordinator_urls, patience_s=TIMEOUT_S), []

    @flows.workflow
    def job(run) -> None:
        run.step(steps.append, "once")

    def main() -> None:
        with flows, SyncWorkflowClient(case.name, case.coordinator_urls) as client:
            client.run(job, case.name)

    await fault(case)
    await asyncio.to_thread(main)
    assert steps == ["once"]


async def outbox_relay(case: Case) -> None:
    client, producer = await service(case), Producer(partial(sqlite3.connect, case.folder / "outbox"))
    await client.start(collect, case.name)
    with closing(producer.connect()) as database, database:
        for note in "once", "end":
            client.send_message_in_transaction(database, case.name, "note", note)
    await fault(case)
    async with producer.relay(coordinator=",".join(case.coordinator_urls), poll_s=0.2):
        assert await client.result(case.name) == ["once"]


async def tx_show(case: Case) -> None:
    shop = await Shop().open(case)
    await shop.client.run(shop.saga("take"))
    await fault(case)
    assert json.loads(await case.command("tx", "show", case.name, "-o", "json"))["status"] == "succeed"


async def tx_rollback(case: Case) -> None:
    client = await service(case)
    await client.start(approve, case.name)
    await fault(case)
    await case.command("tx", "rollback", case.name, "--yes")
    with pytest.raises(RolledBack):
        await client.result(case.name)


async def tx_send(case: Case) -> None:
    client = await service(case)
    await client.start(collect, case.name)
    await fault(case)
    await case.command("tx", "send", case.name, "--message", "note", "--data", '"once"', "--reason", "test")
    await client.send_message(case.name, "note", "end")
    assert await client.result(case.name) == ["once"]


ROWS = [
    saga,
    saga_in_progress,
    refused_saga,
    blocking_submit,
    find,
    tcc,
    aborted_tcc,
    xa,
    message,
    workflow_message,
    awaited_workflow,
    cancelled_workflow,
    running_step,
    blocking_worker_and_client,
    outbox_relay,
    tx_show,
    tx_rollback,
    tx_send,
]
