"""The program of `lock` and `elect` ends with all its descendants, before anybody else gets the lock."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest

from kvstore.client import Client, LeaseLost
from quorumlog_cli.commands import descendants, guard, guarded_program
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


TTL_S = 3600


def held_lock() -> Any:
    return SimpleNamespace(key=b"k/%d" % os.getpid(), token=1, lease_id=1, remaining_s=TTL_S)


async def run(program: list[str], lock: Any = None) -> Exit:
    with Interrupts() as interrupts:
        return await interrupts.run_program(program, "lock", lock, TTL_S)


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGINT])
async def test_a_signal_ends_children_and_orphans(workers: Workers, number: int) -> None:
    orphan = f"(env -i setsid {WORKER} &)"
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as unrelated:  # noqa: ASYNC220
        running = asyncio.create_task(run(workers.program(f"{orphan}; env -i {WORKER}; true")))
        await workers.started(2)
        signal.raise_signal(number)
        await asyncio.wait([running])
        assert not workers.running() and unrelated.poll() is None
    assert running.cancelled() if number == signal.SIGINT else running.result() == Exit.AFTERWARDS
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL


@pytest.mark.slow
@pytest.mark.parametrize("is_impatient", [False, True])
async def test_a_child_that_ignores_sigterm_is_killed(
    workers: Workers, monkeypatch: pytest.MonkeyPatch, is_impatient: bool
) -> None:
    monkeypatch.setattr(guard, "TERMINATE_S_MAX", 3600 if is_impatient else 0.05)
    running = asyncio.create_task(run(workers.program(f"trap '' TERM; {WORKER}; true")))
    await workers.started(1)
    running.cancel()
    await until(lambda: not running.cancel() if is_impatient else running.done())
    assert running.cancelled() and not workers.running()


@pytest.mark.slow
@pytest.mark.parametrize(("ending", "survivors"), [("exit 1", 1), ("kill -KILL $$", 0)])
async def test_only_a_program_that_exits_by_itself_leaves_its_children(
    workers: Workers, ending: str, survivors: int
) -> None:
    script = f'{WORKER} & until [ -e "$0.go" ]; do sleep 0.01; done; {ending}'
    running = asyncio.create_task(run(workers.program(script)))
    await workers.started(1)
    workers.file.with_suffix(".go").touch()
    assert await running == Exit.AFTERWARDS and len(workers.running()) == survivors


@pytest.mark.slow
async def test_orphans_leave_no_zombies(workers: Workers) -> None:
    running = asyncio.create_task(run(workers.program(f"({WORKER} &); exec sleep 600")))
    await workers.started(1)
    (orphan,) = workers.processes
    await until(lambda: psutil.Process(orphan.ppid()).ppid() == os.getpid())
    orphan.kill()
    await until(lambda: not orphan.is_running())
    running.cancel()
    await asyncio.wait([running])


async def test_without_a_subreaper_orphans_are_found_by_their_environment(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(descendants, "_set_subreaper", lambda _: False)
    variables = {"QUORUMLOG_LOCK_KEY": f"k/{os.getpid()}"}
    with descendants.Descendants(variables) as found:
        subprocess.run(workers.program(f"setsid {WORKER} &"), env=os.environ | variables, check=True)
        await workers.started(1)
        found.kill_all()
    assert not workers.running()


@pytest.mark.slow
async def test_a_program_ends_if_sigterm_comes_while_it_begins() -> None:
    running = asyncio.create_task(run(["sleep", "600"]))
    await asyncio.sleep(0)
    assert signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL, "this process would end alone"
    signal.raise_signal(signal.SIGTERM)
    assert await asyncio.wait_for(running, 60) == Exit.AFTERWARDS


@pytest.mark.slow
async def test_the_grace_period_ends_with_the_lease(workers: Workers) -> None:
    lock, script = held_lock(), f"""trap 'touch "$0.told"' TERM; (trap '' TERM; {WORKER}) & wait; wait"""
    running = asyncio.create_task(run(workers.program(script), lock))
    await workers.started(1)
    lock.remaining_s = guard.TERMINATE_S_MAX - 1
    await until(workers.file.with_suffix(".told").exists)
    assert workers.running()
    lock.remaining_s = 0
    with pytest.raises(LeaseLost):
        await running
    assert not workers.running()


@pytest.mark.slow
async def test_the_program_ends_with_its_guard(workers: Workers) -> None:
    running = asyncio.create_task(run(workers.program(f"({WORKER} &); exec {WORKER}"), held_lock()))
    await workers.started(2)
    next(each for each in workers.processes[0].parents() if each.ppid() == os.getpid()).kill()
    assert await running == Exit.AFTERWARDS and not workers.running()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["lock", "elect"])
@pytest.mark.parametrize(
    ("send", "number"), [(os.kill, signal.SIGKILL), (os.killpg, signal.SIGKILL), (os.kill, signal.SIGSTOP)]
)
async def test_the_next_holder_finds_no_process_of_a_killed_or_paused_command(
    etcd: str, key: str, workers: Workers, name: str, send: Any, number: int
) -> None:
    command = (sys.executable, "-m", "quorumlog", name, key, "--ttl=3", "--endpoints", etcd, "--")
    program = workers.program(f"trap '' TERM; (env -i setsid {WORKER} &); {WORKER}; true")
    holder = await asyncio.create_subprocess_exec(*command, *program, process_group=0)
    try:
        async with Client(etcd) as client, asyncio.timeout(60):
            await workers.started(2)
            send(holder.pid, number)
            async with client.lock(key):
                assert not workers.running()
    finally:
        with suppress(ProcessLookupError):
            holder.kill()
        await holder.wait()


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


@pytest.mark.slow
def test_the_program_inherits_descriptors_and_no_others_even_if_sigchld_is_ignored(etcd, key):
    reader, writer = os.pipe()
    script = f"import os, sys; os.write({writer}, ' '.join(os.listdir('/dev/fd')).encode()); sys.exit(3)"
    program = (sys.executable, "-c", script)
    with open(reader) as pipe:
        ended = subprocess.run(
            (sys.executable, "-m", "quorumlog", "lock", key, "--endpoints", etcd, "--", *program),
            pass_fds=[writer],
            preexec_fn=lambda: signal.signal(signal.SIGCHLD, signal.SIG_IGN),
            capture_output=True,
            timeout=60,
            check=False,
        )
        subprocess.run(program, pass_fds=[writer], check=False)
        os.close(writer)
        found = pipe.read()
    assert found[: len(found) // 2] == found[len(found) // 2 :]
    assert ended.returncode == Exit.AFTERWARDS and b"status 3" in ended.stderr


@pytest.mark.slow
async def test_the_end_of_a_program_is_noticed_without_polling(monkeypatch):
    """Both processes would only poll after an hour."""
    start, hourly = subprocess.Popen, f"import {guard.__name__} as guard; guard.POLL_S = 3600; guard.main()"
    monkeypatch.setattr(guarded_program, "POLL_S", 3600)
    monkeypatch.setattr(
        subprocess, "Popen", lambda words, **options: start([words[0], "-c", hourly, words[-1]], **options)
    )
    assert await asyncio.wait_for(run(["sleep", "0.2"]), 60) == Exit.OK
