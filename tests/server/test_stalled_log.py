"""The server processes work, and exit, although nobody reads their output."""

import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

import aiohttp
import pytest

from kvstore.client import Client
from tests.support.cluster.cluster import wait_until
from tests.support.members import served
from tests.support.ports import free_ports
from tests.support.stalled_pipe import lines_until, stalled_pipe

pytestmark = pytest.mark.slow

PROGRAM = """
import sys
from quorumlog import _standard_error
from quorumlog_cli.main import main
{preparation}
sys.exit(main())
"""
TINY_QUEUE = "_standard_error.QUEUE_BYTES_MAX = 1"
ENDING = """
from quorumlog_server.member import process

async def end(self):
    process.logger.info("the line before")
    {ending}

process.MemberProcess.run = end
"""


@contextmanager
def started(preparation: str, arguments: list[str], output: BinaryIO) -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, "-c", PROGRAM.format(preparation=preparation), *arguments]
    with subprocess.Popen(command, stdout=output, stderr=output) as process:
        try:
            output.close()
            yield process
        finally:
            process.kill()


def serve(data_dir: Path, client: str, peer: str) -> list[str]:
    return [
        *("serve", "--name", "n1", "--data-dir", str(data_dir), "--listen-coordinator-urls", "none"),
        *("--listen-client-urls", client, "--listen-peer-urls", peer, "--initial-cluster", f"n1={peer}"),
    ]


def urls(count: int) -> list[str]:
    return [f"http://127.0.0.1:{port}" for port in free_ports(count)]


async def lost_lines(url: str) -> int:
    async with aiohttp.ClientSession() as session, session.get(f"{url}/metrics") as response:
        found = re.search(r"^quorumlog_log_lines_lost_total (\d+)", await response.text(), re.MULTILINE)
    return int(found[1])


async def test_a_member_serves_and_reports_the_lost_lines_later(tmp_path: Path) -> None:
    url, peer = urls(2)
    with stalled_pipe() as (reader, pipe), started(TINY_QUEUE, serve(tmp_path, url, peer), pipe) as member:
        async with Client([url]) as client:
            await served(client)
            await client.put("k", "v")
        assert await lost_lines(url) > 0
        warning = lines_until(reader, "log lines")[-1]
        assert re.match(r"\S+ WARNING quorumlog: lost \d+ log lines", warning)
        member.terminate()
        assert reader.read().endswith(b"quorumlog.serve: stopped\n")
        assert member.wait(60) == 0


async def test_a_coordinator_answers_and_stops() -> None:
    metrics, api, absent_etcd = urls(3)
    arguments = ["coordinator", "--store", absent_etcd.replace("http", "etcd")]
    arguments += ["--listen-metrics-urls", metrics, "--listen-coordinator-urls", api]
    logs_three_lines = f"""{TINY_QUEUE}
from quorumlog_cli.commands import coordinator
coordinator.warn_if_limit_low = lambda: [coordinator.logger.warning("x" * 70_000) for _ in range(3)]"""

    async def has_lost_lines() -> bool:
        try:
            return await lost_lines(metrics) > 0
        except aiohttp.ClientConnectorError:
            return False

    with stalled_pipe() as (_, pipe), started(logs_three_lines, arguments, pipe) as coordinator:
        await wait_until(has_lost_lines, "the coordinator counts lost lines", 60)
        coordinator.terminate()
        assert coordinator.wait(60) == 0


@pytest.mark.parametrize(
    ("ending", "last_line"),
    [
        ("raise OSError('the disk failed')", "quorumlog serve: the disk failed"),
        ("self.abort(OSError('the disk hangs'))", "quorumlog serve: the disk hangs"),
        ("self._exit_on_stall(60)", "has been blocked for 60 s"),
        ("self._on_signal(15); self._on_signal(15)", "SIGTERM again: exiting immediately"),
        ("raise KeyError('a bug')", "KeyError: 'a bug'"),
    ],
)
@pytest.mark.parametrize("is_read", [True, False])
def test_a_failing_member_writes_its_last_lines_and_never_hangs(
    tmp_path: Path, ending: str, last_line: str, is_read: bool
) -> None:
    preparation = ENDING.format(ending=ending)
    if is_read:  # the exit must wait for a thread that is slow
        preparation += """
import time
write = _standard_error._write_all
_standard_error._write_all = lambda *arguments: time.sleep(0.1) or write(*arguments)
_standard_error.DRAIN_S_MAX = process.LAST_MESSAGE_S_MAX = 60"""
    with stalled_pipe() as (reader, pipe), started(preparation, serve(tmp_path, *urls(2)), pipe) as member:
        if is_read:
            *earlier, last = reader.read().decode().splitlines()
            assert last_line in last and any("the line before" in line for line in earlier)
        assert member.wait(60) == 1
