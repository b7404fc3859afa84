"""Nodes outlast a time in which their program has used up the file descriptors."""

import asyncio
import os
import resource
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress

import psutil
import pytest

import raft
from raft.core.messages import StateReport
from raft.storage import descriptors
from raft.storage.disk import OsDisk
from raft.transport.memory_network import DROP
from tests.raft.runtime.job_cluster import Jobs, new
from tests.support.raft.cluster import until


@contextmanager
def limited_to(count):
    """Lower the limit, and take every descriptor that it leaves."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with ExitStack() as undo:
        undo.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        resource.setrlimit(resource.RLIMIT_NOFILE, (count, limits[1]))
        with suppress(OSError):
            while True:
                undo.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        yield


def at_the_limit():
    return limited_to(max(map(int, os.listdir("/dev/fd"))) + 1)


async def test_a_member_saves_votes_images_and_segments_at_the_limit(tmp_path):
    async with Jobs(tmp_path, size=1) as cluster:
        with at_the_limit():
            for job in range(10):
                await cluster.write(1, "add", job)
                with pytest.raises(raft.Refused):
                    await cluster.write(1, "unknown")
                await cluster.nodes[1].compact_log()
            assert await cluster.read(1) == list(range(10))


@pytest.mark.slow
async def test_a_diverged_state_is_replaced_at_the_limit(tmp_path):
    async with Jobs(tmp_path) as cluster:
        await cluster.restart(3, new)
        for node_id in cluster.members:
            with pytest.raises(raft.Refused):
                await cluster.write(node_id, "unknown")
        with at_the_limit():
            # A member that learns of the refusal before it applies the command does not diverge.
            cluster.network.fault = lambda each: DROP if isinstance(each, StateReport) and each.to == 3 else 0
            with pytest.raises(raft.Refused):
                await cluster.write(1, "urgent", "fire")
            await until(lambda: "fire" in cluster.machines[3].state, "it has applied the command")
            cluster.network.fault = None
            await until(lambda: cluster.nodes[3].stats.snapshots_installed, "the state is replaced")
        assert await cluster.read(3) == []


async def test_without_a_spare_a_worker_waits(tmp_path, caplog):
    async with Jobs(tmp_path, size=1) as cluster:
        await cluster.write(1, "add", "mow")
        with limited_to(0):
            compaction = asyncio.create_task(cluster.nodes[1].compact_log())
            await until(lambda: "waiting for a free file descriptor" in caplog.text, "a worker waits")
        await compaction
        await cluster.write(1, "add", "wash")


def test_the_wait_has_a_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(descriptors, "LOOP_WAIT_S_MAX", 0.02)
    release = descriptors.hold_spares()
    with pytest.raises(OSError, match="Too many open files"), limited_to(0):
        OsDisk().listdir(str(tmp_path))
    release()


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_forked_child_holds_no_spares_for_the_node_of_its_parent(tmp_path):
    release = descriptors.hold_spares()
    if not (child := os.fork()):
        status = 1
        try:
            before = len(os.listdir("/dev/fd"))
            OsDisk().listdir(str(tmp_path))
            added = len(os.listdir("/dev/fd")) - before
            release()  # a child that calls sys.exit runs its parent's cleanup
            status = added
        finally:
            os._exit(status)
    release()
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


async def test_a_machine_that_overrides_close_leaves_no_file_open(tmp_path, monkeypatch):
    monkeypatch.setattr(raft.JsonMachine, "close", lambda _: None)
    async with Jobs(tmp_path, size=1) as cluster:
        await cluster.write(1, "add", "mow")
    assert not [file for file in psutil.Process().open_files() if file.path.startswith(str(tmp_path))]


@pytest.mark.slow
def test_the_first_command_of_a_process_is_decoded_at_the_limit():
    program = r"""
import resource
from raft.runtime.json_commands import decode_command
resource.setrlimit(resource.RLIMIT_NOFILE, (0, 0))
assert decode_command(b"[1]") == decode_command(b"\xef\xbb\xbf[1]") == [1]
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
