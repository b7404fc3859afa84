"""The end of `serve` when the disk fails or hangs at the last moment."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.client import Client
from quorumlog_server.member.member import Member
from quorumlog_server.member.process import EXIT_FATAL
from raft import StorageError
from raft.storage.log_store import LogStore
from tests.support.members import config_for, served


async def test_a_log_that_cannot_be_closed_is_no_clean_stop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The process ended with status 0, so its supervisor did not notice the error."""
    config = config_for(tmp_path)
    close = LogStore.close

    def fail(log: LogStore) -> None:
        close(log)
        raise StorageError("the log could not be written: Input/output error")

    monkeypatch.setattr(LogStore, "close", fail)
    server = Member(config)
    task = asyncio.create_task(server.run())
    async with Client(config.listen_client_urls, timeout_s=15) as client:
        await served(client)
    server.stop()
    with pytest.raises(StorageError, match="Input/output error"):
        await asyncio.wait_for(task, 20)


HANG = """
import ctypes
from quorumlog_server.member import process as member

member._force_exit_after(0.1)
ctypes.PyDLL(None).sleep(600)
"""


@pytest.mark.slow
def test_a_process_ends_even_if_python_is_blocked() -> None:
    """If its disk hangs, closing LevelDB waits for its thread and blocks all other threads of Python."""
    done = subprocess.run([sys.executable, "-c", HANG], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout, done.stderr) == (EXIT_FATAL, "", "")
