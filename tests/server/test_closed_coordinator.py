"""A member's coordinator is never more open than its store."""

import asyncio
import sqlite3
from contextlib import AsyncExitStack, closing
from dataclasses import replace
from pathlib import Path

import aiohttp
import grpc
import pytest

from kvstore.client import Client
from quorumlog import Coordinator, Rejected, Saga, WorkflowClient, Workflows, outbox
from quorumlog_cli.doctor.cluster import diagnose
from quorumlog_cli.doctor.examination import examine
from tests.support.grpc_protos import dtm, dtm_services
from tests.support.members import config_for, running, served
from tests.support.outbox_producer import until
from tests.support.ports import free_port

TOKEN = "0123456789abcdef0123"
LOGIN, CERTIFICATE = "a login", "a client certificate"
LOCAL, REMOTE, SECURE = "http://127.0.0.1:1", "http://10.0.0.1:2", "https://10.0.0.1:3"


@pytest.mark.parametrize(
    ("store", "coordinator", "authority", "before", "after"),
    [
        ([LOCAL], LOCAL, "", "", LOGIN),
        ([REMOTE], REMOTE, "", "", LOGIN),
        ([SECURE], LOCAL, "", CERTIFICATE, LOGIN),
        ([SECURE], SECURE, "none", CERTIFICATE, LOGIN),
        ([SECURE], SECURE, "", "", LOGIN),
        ([SECURE], SECURE, "store.crt", "", LOGIN),
        ([SECURE], SECURE, "own.crt", "", ""),
        ([SECURE, LOCAL], LOCAL, "", "", LOGIN),
        ([SECURE, LOCAL], REMOTE, "", CERTIFICATE, LOGIN),
        ([SECURE, REMOTE], REMOTE, "", "", LOGIN),
    ],
)
def test_what_is_required_before_and_after_auth_enable(
    store, coordinator, authority, before, after, tmp_path
):
    coordinator += "0"
    flags = ["--insecure", "--cert-file=a", "--key-file=b", "--trusted-ca-file=store.crt"]
    flags += [f"--listen-client-urls={','.join(store)}", f"--listen-coordinator-urls={coordinator}"]
    flags += [f"--coordinator-trusted-ca-file={authority}"] if authority else []
    config = config_for(tmp_path, *flags).coordinator
    for requires_login, required in (False, before), (True, after):
        assert config.store_requires(requires_login, coordinator.startswith("https")) == (required or None)
        assert config.is_closed(requires_login) == bool(required)


async def enable_authentication(client: Client) -> None:
    await client.auth.user_add("root", "secret")
    await client.auth.role_add("root")
    await client.auth.user_grant_role("root", "root")
    await client.auth.enable()


@pytest.mark.slow
async def test_auth_enable_closes_the_port_and_doctor_names_the_step(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    config = config_for(tmp_path, f"--listen-coordinator-urls=http://{address}")
    async with (
        running(config),
        Client(config.listen_client_urls, user="root", password="secret") as root,
        Coordinator(f"http://{address}") as client,
        grpc.aio.insecure_channel(address) as channel,
    ):

        async def advice() -> str:
            return " ".join(each.advice for each in diagnose(await examine(root, 60, None)))

        await client.run(Saga(gid="g").step(""))
        assert "--coordinator-token-file" not in await advice()
        await enable_authentication(root)
        with pytest.raises(Rejected, match=r"401: the store requires a login.*--coordinator-token-file"):
            await client.find("g")
        code = await dtm_services.DtmStub(channel).NewGid(dtm.Empty()).code()
        assert code is grpc.StatusCode.UNAUTHENTICATED
        async with aiohttp.request("GET", f"http://{address}/v1/status") as response:
            assert (await response.json())["reason"] == "no_token_file"
        assert "--coordinator-token-file" in await advice()
        await root.auth.disable()
        assert (await client.find("g")).status == "succeed"


@pytest.mark.slow
async def test_workers_and_relays_go_on_once_there_is_a_token_file(tmp_path: Path, caplog) -> None:
    def connect() -> sqlite3.Connection:
        return sqlite3.connect(tmp_path / "shop.db")

    url, tokens = f"http://127.0.0.1:{free_port()}", tmp_path / "tokens"
    config = config_for(tmp_path / "n1", f"--listen-coordinator-urls={url}")
    flows, paid, may_end = Workflows("shop", url, token=TOKEN), [], asyncio.Event()

    async def pay(gid: str) -> None:
        paid.append(gid)
        await may_end.wait()

    @flows.workflow
    async def order(run, gid: str) -> str:
        await run.step(pay, gid)
        return "done"

    outbox.create_table(connect)
    async with AsyncExitStack() as services:
        async with running(config), Client(config.listen_client_urls) as root:
            await served(root)
            await services.enter_async_context(flows)
            await services.enter_async_context(outbox.Relay(connect, coordinator=url, token=TOKEN))
            await order.start("early", "early")
            await until(lambda: paid)
            await enable_authentication(root)
            may_end.set()
            with closing(connect()) as connection, connection:
                WorkflowClient("shop").start_in_transaction(connection, "order", "late", "late")
            await until(lambda: "early is waiting for the coordinator" in caplog.text)
            await until(lambda: outbox.status(connect).stuck)
            assert "--coordinator-token-file" in outbox.status(connect).stuck[0].reason
        tokens.write_text(f"{TOKEN} submit\n")
        async with running(replace(config, coordinator=replace(config.coordinator, token_file=str(tokens)))):
            await until(lambda: "late" in paid)
            assert [await order.run(gid, gid) for gid in ("early", "late")] == ["done", "done"]
            await services.aclose()
