"""The start of `serve`: a member never answers from an older state than before."""

import argparse
import asyncio
import os
import signal
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from time import monotonic, sleep
from typing import Any
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from kvstore.client import Client, RequestRefused
from kvstore.errors import SERVER_STOPPED
from kvstore.mvcc.keys import INDEX
from kvstore.server import ApiContext
from kvstore.storage import migrations
from kvstore.storage.leveldb import mark_corrupt
from quorumlog_cli.commands import serve
from quorumlog_server.files.disk_reserve import DiskReserve
from quorumlog_server.member import node, ports
from quorumlog_server.member.member import Member
from quorumlog_server.member.run import Host, Run
from quorumlog_server.monitoring.unready import UnreadyStatus
from quorumlog_server.release import release
from raft import DataDirectory, InitialMember, MemberRemoved, RaftError
from raft.storage.errors import CorruptLog
from raft.transport.interface import OtherDisk
from tests.support.cluster.cluster import wait_until
from tests.support.kvstore.files import active_slot
from tests.support.members import config_for, running, served
from tests.support.ports import free_port


@pytest.mark.slow
async def test_a_member_with_a_rebuilt_state_answers_only_after_the_replay(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A serializable read does not wait for other members. When the member answered during the replay,
    such a read found nothing at revision 1, although the member had shown all keys before."""
    config = config_for(tmp_path)
    async with running(config), Client(config.listen_client_urls, timeout_s=15) as client:
        await served(client)
        for number in range(200):
            last = await client.put(b"k%d" % number, b"v")
    mark_corrupt(str(tmp_path / "state" / "slot-000001"), "damaged by this test")

    opened: asyncio.Future[int] = asyncio.get_running_loop().create_future()
    build_methods = ports.build_methods

    def build(context: ApiContext, *arguments: Any) -> Any:
        opened.set_result(context.store.revision)
        return build_methods(context, *arguments)

    monkeypatch.setattr(ports, "build_methods", build)
    async with running(config), asyncio.timeout(20):
        # Only the last write may need a leader, because no later entry records its commit.
        assert await opened >= last.header.revision - 1


@pytest.mark.parametrize(
    ("error", "command"),
    [
        (OtherDisk("n2 refuses this member: remove the member and add it again"), "replace n1 n1"),
        (CorruptLog("log/1", 5, "bad"), "replace n1 n1"),
        (MemberRemoved("this member was removed from the cluster"), "add n1"),
    ],
)
def test_the_last_message_of_a_lost_member_names_the_command_that_helps(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    error: Exception,
    command: str,
) -> None:
    async def fail(_: object) -> None:
        raise error

    config = config_for(tmp_path / "n1")
    monkeypatch.setattr(serve, "load", lambda *_: config)
    monkeypatch.setattr(serve.MemberProcess, "run", fail)
    assert serve.run(argparse.Namespace()) == 1
    (line,) = (line for line in capsys.readouterr().err.splitlines() if line.startswith("quorumlog serve: "))
    assert f"`quorumlog member {command} --peer-urls {config.advertise_peer_urls[0]}`" in line
    assert "Keep that directory" in line


async def test_the_status_tells_both_versions(tmp_path: Path) -> None:
    config = config_for(tmp_path)
    async with running(config), Client(config.listen_client_urls) as client:
        await served(client)
        status = await client.status(client.endpoints[0])
    assert (status.version, status.release) == ("3.5.24", release())


def asked(url: str) -> int:
    """Return the status of the answer to a health check."""
    try:
        with urlopen(url, timeout=20) as answer:  # noqa: S310  # on loopback
            return answer.status
    except HTTPError as refused:
        with refused:
            return refused.code


async def test_signals_and_probes_work_during_the_upgrade_of_an_old_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    probed = f"http://127.0.0.1:{free_port()}"
    config = config_for(tmp_path, "--listen-metrics-urls", probed)
    async with running(config), Client(config.listen_client_urls, timeout_s=15) as client:
        await served(client)
    slot = active_slot(str(tmp_path / "state"))
    os.unlink(os.path.join(slot, migrations.REPAIRED_NAME))

    answers = {}

    def look(*state: Any) -> int:
        *_, reached = state
        for path in ("/livez", "/readyz", "/health?serializable=true", "/health"):
            answers[path] = asked(probed + path)
        signal.raise_signal(signal.SIGTERM)
        end_s = monotonic() + 20
        while monotonic() < end_s:
            reached(INDEX)
            sleep(0.001)
        return 0

    monkeypatch.setattr(migrations, "repair_state", look)
    member = Member(config)
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, member.stop)
    await member.run()
    assert not migrations.is_repaired(slot)
    assert answers == {"/livez": 200, "/readyz": 503, "/health?serializable=true": 200, "/health": 503}


@pytest.mark.slow
async def test_writes_are_refused_above_the_quota_until_a_compaction(tmp_path: Path) -> None:
    config = config_for(tmp_path, "--quota-backend-bytes", "2000000")
    async with running(config), Client(config.listen_client_urls, timeout_s=20) as client:
        await served(client)

        async def has_name() -> bool:
            return any(member.name for member in (await client.member_list()).members)

        await wait_until(has_name, "the member has published its name")
        with pytest.raises(RequestRefused, match="database space exceeded"):
            while True:
                await client.put(b"k", os.urandom(100_000))
        written = (await client.range(b"k")).header.revision
        [status] = (await client.status_all()).values()
        assert status.errors == (
            "n1: no space for new writes: its state has reached --quota-backend-bytes",
            f"memberID:{status.header.member_id} alarm:NOSPACE ",
        )
        await client.compact(written, physical=True)
        async with asyncio.timeout(20):
            while True:
                with suppress(RequestRefused):
                    await client.put(b"k", b"v")
                    break
                await asyncio.sleep(0.02)


@pytest.mark.slow
async def test_a_member_starts_on_a_disk_that_is_full_and_serves_reads(tmp_path: Path) -> None:
    config = config_for(tmp_path)
    async with running(config), Client(config.listen_client_urls, timeout_s=20) as client:
        await served(client)
        await client.put(b"k", b"v")
    full = replace(config, disk_reserve_bytes=1 << 50)
    async with running(full), Client(full.listen_client_urls, timeout_s=20) as client:
        await served(client)
        with pytest.raises(RequestRefused, match="database space exceeded"):
            await client.put(b"k", b"w")
        assert (await client.get(b"k")).value == b"v"
        assert (await client.delete(b"k")).deleted == 1


def test_members_flush_their_states_at_different_times(tmp_path: Path) -> None:
    members = {
        node_id: InitialMember(f"n{node_id}", (f"http://127.0.0.1:{node_id}",)) for node_id in (7, 3, 40)
    }
    limits = []
    for node_id in members:
        with closing(
            DataDirectory.open(str(tmp_path / str(node_id)), node_id=node_id, members=members)
        ) as directory:
            limits.append(node._own_flush_bytes(1000, directory))
    assert limits == [900, 1000, 800]


async def test_without_ngrpc_the_advice_is_to_reinstall_from_the_source(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The project is on no package index, where its name could belong to anybody."""
    missing = {"ngrpc._http2": "it was not compiled"}
    monkeypatch.setattr("quorumlog_server.member.ports.missing_modules", lambda: missing)
    monkeypatch.setattr("quorumlog_server.compiled.SOURCE_TREE", None)
    caplog.set_level("INFO", "quorumlog.serve")

    async def has_started() -> bool:
        return "listens for clients" in caplog.text

    async with running(config_for(tmp_path)):
        await wait_until(has_started, "the member has logged its addresses", 20)
    assert "reinstall quorumlog from its source" in caplog.text and "pip install" not in caplog.text


@pytest.mark.parametrize("is_in_background", [False, True])
async def test_a_node_that_ends_during_the_start_gives_the_reason(
    tmp_path: Path, is_in_background: bool
) -> None:
    """It closes the store before it reports why, so others may notice that first."""

    async def read_closed_store(run: Run) -> None:
        loop = asyncio.get_running_loop()  # two iterations, since a task's callback runs in the next
        loop.call_soon(loop.call_soon, run.fail, RaftError("n1 refuses this member"))
        raise SERVER_STOPPED.error()

    async def spawn_reader(run: Run) -> None:
        run.spawn(read_closed_store(run), "reader")

    run = Run(config_for(tmp_path), Host(), DiskReserve(str(tmp_path), 0), UnreadyStatus())
    with pytest.raises(RaftError, match="refuses this member"):
        await run.serve(spawn_reader if is_in_background else read_closed_store)
