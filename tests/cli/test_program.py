"""The program of `lock` and `elect` ends with all its descendants, before anybody else gets the lock."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
import pytest

from kvstore.client import Client
from quorumlog_cli.commands import descendants
from quorumlog_cli.commands.program import Interrupts
from quorumlog_cli.console.exits import Exit
from tests.support.kvstore.helpers import until

WORKER = """sh -c 'echo $$ >> "$0"; exec sleep 600' "$0" """
"""A command of a shell script, which adds its process id to the file $0."""


class Workers:
    """The processes that a script has started with WORKER."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self.processes: list[psutil.Process] = []
        file.touch()

    def program(self, script: str) -> list[str]:
        return ["sh", "-c", script, str(self.file)]

    async def started(self, count: int) -> None:
        await until(lambda: self.file.read_text().count("\n") == count)
        self.processes = [psutil.Process(int(pid)) for pid in self.file.read_text().split()]

    def running(self) -> list[psutil.Process]:
        return list(filter(descendants._is_running, self.processes))


@pytest.fixture
def workers(tmp_path: Path) -> Iterator[Workers]:
    found = Workers(tmp_path / "pids")
    yield found
    for process in found.running():
        process.kill()


@pytest.fixture(autouse=True)
def heeded_signals() -> Iterator[None]:
    """The tests may run under nohup, or as a background job."""
    before = {each: signal.signal(each, lambda *_: None) for each in (signal.SIGINT, signal.SIGHUP)}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


async def run(program: list[str]) -> Exit:
    with Interrupts() as interrupts:
        return await interrupts.run_program(program, "lock", {b"QUORUMLOG_LOCK_KEY": b"k/%d" % os.getpid()})


@pytest.mark.parametrize("has_subreaper", [True, False])
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGINT])
async def test_a_signal_ends_children_and_orphans(
    workers: Workers, monkeypatch: pytest.MonkeyPatch, number: int, has_subreaper: bool
) -> None:
    if not has_subreaper:
        monkeypatch.setattr(descendants, "_set_subreaper", lambda _: False)
    orphan = f"({'env -i' * has_subreaper} setsid {WORKER} &)"
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as unrelated:  # noqa: ASYNC220
        running = asyncio.create_task(run(workers.program(f"{orphan}; env -i {WORKER}; true")))
        await workers.started(2)
        signal.raise_signal(number)
        await asyncio.wait([running])
        assert not workers.running() and unrelated.poll() is None
    assert running.cancelled() if number == signal.SIGINT else running.result() == Exit.AFTERWARDS
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL


@pytest.mark.parametrize("is_impatient", [False, True])
async def test_a_child_that_ignores_sigterm_is_killed(
    workers: Workers, monkeypatch: pytest.MonkeyPatch, is_impatient: bool
) -> None:
    monkeypatch.setattr(descendants, "TERMINATE_S_MAX", 3600 if is_impatient else 0.05)
    running = asyncio.create_task(run(workers.program(f"trap '' TERM; {WORKER}; true")))
    await workers.started(1)
    running.cancel()
    await until(lambda: not running.cancel() if is_impatient else running.done())
    assert running.cancelled() and not workers.running()


@pytest.mark.parametrize(("ending", "survivors"), [("exit 1", 1), ("kill -KILL $$", 0)])
async def test_only_a_program_that_exits_by_itself_leaves_its_children(
    workers: Workers, ending: str, survivors: int
) -> None:
    script = f'{WORKER} & until [ -e "$0.go" ]; do sleep 0.01; done; {ending}'
    running = asyncio.create_task(run(workers.program(script)))
    await workers.started(1)
    workers.file.with_suffix(".go").touch()
    assert await running == Exit.AFTERWARDS and len(workers.running()) == survivors


async def test_orphans_leave_no_zombies(workers: Workers) -> None:
    running = asyncio.create_task(run(workers.program(f"({WORKER} &); exec sleep 600")))
    await workers.started(1)
    (orphan,) = workers.processes
    await until(lambda: orphan.ppid() == os.getpid())
    orphan.kill()
    await until(lambda: not orphan.is_running())
    running.cancel()
    await asyncio.wait([running])


async def test_a_program_ends_if_sigterm_comes_while_it_begins(monkeypatch: pytest.MonkeyPatch) -> None:
    begin = asyncio.create_subprocess_exec

    async def begin_and_end(*arguments: str, **options: Any) -> asyncio.subprocess.Process:
        process = await begin(*arguments, **options)
        assert signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL, "this process would end alone"
        signal.raise_signal(signal.SIGTERM)
        for _ in range(5):  # so that the event loop learns of it
            await asyncio.sleep(0)
        return process

    monkeypatch.setattr(asyncio, "create_subprocess_exec", begin_and_end)
    async with asyncio.timeout(60):
        assert await run(["sleep", "600"]) == Exit.AFTERWARDS


@pytest.mark.slow
async def test_a_deleted_key_ends_the_program(etcd: str, key: str, workers: Workers) -> None:
    command = (sys.executable, "-m", "quorumlog", "lock", key, "--endpoints", etcd, "--")
    holder = await asyncio.create_subprocess_exec(*command, *workers.program(f"{WORKER}; true"))
    try:
        async with Client(etcd) as client, asyncio.timeout(60):
            await workers.started(1)
            await client.delete_prefix(key)
            assert await holder.wait() == Exit.REFUSED and not workers.running()
    finally:
        with suppress(ProcessLookupError):
            holder.kill()
        await holder.wait()
