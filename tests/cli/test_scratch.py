"""Commands that are interrupted leave no scratch files, or leave them only until the next one."""

import os
import signal
import subprocess
import sys

import pytest

from quorumlog_cli.console.exits import Exit
from quorumlog_server.files.scratch import scratch_directory

INTERRUPTED_SAVE = """
import os, sys, threading
from quorumlog_cli.commands import snapshot_archive
from quorumlog_cli.main import main

def save_point_in_time(args, part):
    open(os.path.join(part.scratch_directory(), "state"), "w").close()
    (lock := threading.Lock()).acquire()
    try:
        os.kill(os.getpid(), int(sys.argv[2]))
    finally:
        lock.acquire()  # as a store does that is closed after a KeyboardInterrupt

snapshot_archive.save_point_in_time = save_point_in_time
main(["snapshot", "save", sys.argv[1], "--from", "archive"])
"""


def interrupt(path, number):
    command = [sys.executable, "-c", INTERRUPTED_SAVE, path, str(int(number))]
    return subprocess.run(command, timeout=60, check=False).returncode


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_leaves_nothing(tmp_path, number):
    assert interrupt(tmp_path / "backup", number) == Exit.INTERRUPTED
    assert not os.listdir(tmp_path)


@pytest.mark.slow
def test_the_next_command_removes_the_scratch_of_a_killed_one_whatever_its_file(tmp_path):
    for name in ("monday", "tuesday"):
        interrupt(tmp_path / name, signal.SIGKILL)
        assert len(list(tmp_path.rglob("state"))) == 1


def test_a_directory_in_use_or_of_the_user_stays(tmp_path):
    (tmp_path / "scratch-own").mkdir()
    with scratch_directory(str(tmp_path), "scratch-") as first, scratch_directory(str(tmp_path), "scratch-"):
        assert os.path.isdir(first)
    assert os.listdir(tmp_path) == ["scratch-own"]
