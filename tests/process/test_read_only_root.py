"""A member runs in a container whose only writable directory is its data."""

import asyncio
import json
import subprocess
import sys
from urllib.request import urlopen

import pytest

from kvstore.client import Client
from tests.support.cluster.bad_disk import tool
from tests.support.members import served
from tests.support.ports import free_port

pytestmark = pytest.mark.slow

READ_ONLY_EXCEPT_DATA = """
set -e
mounts=$(findmnt --list --noheadings --options rw --output TARGET)
mount --bind "$0" "$0"
for mount in $mounts; do mount -o remount,bind,ro "$mount" || true; done
for place in / "$0/.." /dev/shm "$HOME"; do test ! -w "$place"; done
cd /
exec "$@"
"""
"""It runs in user and mount namespaces of its own, so the mounts of the machine do not change."""


async def test_it_starts_and_executes_transactions(tmp_path):
    data, log = tmp_path / "data", tmp_path / "log"
    data.mkdir()
    store, peer, api = (f"http://127.0.0.1:{free_port()}" for _ in range(3))
    command = [tool("unshare"), "--map-root-user", "--mount", "--propagation", "private"]
    command += ["sh", "-c", READ_ONLY_EXCEPT_DATA, str(data), sys.executable, "-m", "quorumlog", "serve"]
    command += ["--data-dir", str(data), "--listen-coordinator-urls", api]
    command += ["--listen-client-urls", store, "--advertise-client-urls", store, "--listen-peer-urls", peer]
    command += ["--initial-advertise-peer-urls", peer, "--initial-cluster", f"default={peer}"]
    for start in ("first", "second"):
        with log.open("w") as output:
            process = await asyncio.create_subprocess_exec(*command, stdout=output, stderr=subprocess.STDOUT)
        try:
            async with asyncio.timeout(120):
                while "serving transaction requests" not in log.read_text():
                    assert process.returncode is None, log.read_text()
                    await asyncio.sleep(0.05)
            async with Client(store) as client:
                await served(client)
                await client.put(start, "v")
            assert await asyncio.to_thread(submit, api, start) == {"dtm_result": "SUCCESS"}
        finally:
            if process.returncode is None:
                process.terminate()
            await process.wait()
        assert process.returncode == 0, log.read_text()


def submit(api: str, gid: str) -> object:
    saga = {
        "gid": gid,
        "trans_type": "saga",
        "steps": [{"action": "", "compensate": ""}],
        "wait_result": True,
    }
    with urlopen(f"{api}/api/dtmsvr/submit", json.dumps(saga).encode(), timeout=60) as response:  # noqa: S310
        return json.load(response)
