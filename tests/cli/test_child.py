"""What a child inherits. Where there is no prctl, a watchdog ends the child of a process that was killed."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from quorumlog_cli.cluster import child
from quorumlog_cli.cluster.node import process_state
from quorumlog_cli.cluster.temporary import wait_until

GUARD = f"""
import ctypes, runpy
ctypes.CDLL = lambda *_, **__: object()
runpy.run_path({str(child._GUARD)!r}, run_name="__main__")
"""
PARENT = """
import pathlib, sys
from quorumlog_cli.cluster import child
child._GUARD = pathlib.Path("guard.py")
print(child.start_child(["/bin/sleep", "600"], pathlib.Path("log")).pid, flush=True)
sys.stdin.read()
"""
Family = tuple[psutil.Process, psutil.Process, psutil.Process]


@pytest.fixture
def family(tmp_path: Path) -> Iterator[Family]:
    """A parent, its child, and the child's watchdog."""
    (tmp_path / "guard.py").write_text(GUARD)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", PARENT], cwd=tmp_path, **pipes) as parent:
        guarded = psutil.Process(int(parent.stdout.readline()))
        [watchdog] = guarded.children()
        yield psutil.Process(parent.pid), guarded, watchdog


async def until_ended(*processes: psutil.Process) -> None:
    async def have_ended() -> bool:
        return all(process_state(process.pid)[0] == "stopped" for process in processes)

    await wait_until(have_ended, "the processes end", 60)


async def test_a_paused_child_dies_with_its_parent(family: Family) -> None:
    parent, guarded, watchdog = family
    guarded.send_signal(signal.SIGSTOP)
    parent.kill()
    await until_ended(guarded, watchdog)


async def test_the_watchdog_ends_with_the_child(family: Family) -> None:
    _, guarded, watchdog = family
    guarded.kill()
    await until_ended(watchdog)


@pytest.mark.parametrize("has_session", [True, False])
def test_a_child_inherits_only_the_standard_streams(has_session: bool, tmp_path: Path) -> None:
    with (tmp_path / "of the parent").open("w") as file:
        os.set_inheritable(file.fileno(), True)
        process = child.start_child(["/bin/cat"], tmp_path / "log", has_session=has_session, is_piped=True)
    with process:
        assert os.getsid(process.pid) == (process.pid if has_session else os.getsid(0))
        process.stdin.write(b"loaded\n")
        process.stdin.flush()
        process.stdout.readline()
        assert psutil.Process(process.pid).num_fds() == 3
