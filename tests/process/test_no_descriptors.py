"""A member that has no file descriptor left still stops, and says why if it fails."""

import resource
from pathlib import Path

import pytest

from kvstore.client import Client, ClientError
from tests.support.cluster.cluster import HANG_S, LocalCluster, started

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not hasattr(resource, "prlimit"), reason="needs Linux")]


def take_descriptors(cluster: LocalCluster) -> None:
    """Leave only the standard streams. Open files stay usable."""
    resource.prlimit(cluster.members[0].pid, resource.RLIMIT_NOFILE, (3, 3))


async def test_it_ends_with_advice_and_keeps_its_data(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, size=1, extra_args=["--log-segment-bytes=65536"]) as cluster:
        await started(cluster)
        async with Client(cluster.endpoints, timeout_s=HANG_S) as client:
            await client.put("kept", "yes")
            take_descriptors(cluster)
            with pytest.raises(ClientError):
                for _ in range(1000):
                    await client.put("filler", bytes(70_000), timeout_s=5)
            assert await cluster.wait_exit(0) == 1
            log = cluster.members[0].log_path.read_text()
            assert "Traceback" not in log and "run out of file descriptors" in log.splitlines()[-1], log
            await started(cluster)
            assert (await client.get("kept")).value == b"yes"


async def test_it_obeys_sigterm(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, size=1) as cluster:
        await started(cluster)
        take_descriptors(cluster)
        await cluster.stop(0)
        log = cluster.members[0].log_path.read_text()
        assert "Traceback" not in log, log
