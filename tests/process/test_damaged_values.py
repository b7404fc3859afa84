"""Flipped bits in the value files of real processes, as an operator sees them."""

import json
import sys
from base64 import b64decode
from random import Random

import grpc
import pytest

from kvstore.client import Client
from kvstore.pb.rpc_pb2 import PutRequest
from quorumlog_cli.history.rpc import Rpc
from tests.process.conftest import MakeCluster
from tests.support.certificates import make_authority, make_certificate
from tests.support.cluster.cluster import LocalCluster, run, wait_until
from tests.support.etcd import ETCDCTL
from tests.support.kvstore.value_files import damage

pytestmark = [pytest.mark.slow, pytest.mark.ours]

VALUES = {f"k{number}": Random(number).randbytes(20_000) for number in range(200)}
SHORT_LOG = ("--log-bytes-max=1048576", "--log-segment-bytes=1048576", "--state-flush-bytes=1048576")


async def quorumlog(*words: object) -> tuple[int, str]:
    status, out, err = await run(sys.executable, "-m", "quorumlog", *map(str, words))
    return status, out + err


async def fill(cluster: LocalCluster) -> None:
    await cluster.wait_healthy()
    async with Client(cluster.endpoints) as client:

        async def has_value_files() -> bool:
            await client.put("probe", bytes(2000))
            return all(any(member.data_dir.rglob("*.values")) for member in cluster.members)

        await wait_until(has_value_files, "the cluster has value files")
        for key, value in VALUES.items():
            await client.put(key, value)
    for member in cluster.members:
        async with Client(member.endpoint) as client:
            await client.get_prefix("k")


async def until_logged(cluster: LocalCluster, index: int, text: str) -> None:
    async def is_logged() -> bool:
        return text in cluster.members[index].log_path.read_text()

    await wait_until(is_logged, f"member {index} logs {text}")


async def test_three_damaged_members_serve_and_save_with_tls_and_authentication(make_cluster, tmp_path):
    make_authority(tmp_path)
    make_certificate(tmp_path, "peer")
    files = {"cert-file": "peer.crt", "key-file": "peer.key", "trusted-ca-file": "ca.crt"}
    cluster = make_cluster(extra_args=[f"--peer-{flag}={tmp_path / name}" for flag, name in files.items()])
    cluster.start()
    await fill(cluster)
    for line in ("user add root:one", "user grant-role root root", "auth enable"):
        assert not (await run(ETCDCTL, f"--endpoints={cluster.endpoints[0]}", *line.split()))[0]
    pids = [member.pid for member in cluster.members]
    for index, member in enumerate(cluster.members):
        damage(member.data_dir, VALUES[f"k{index}"])
        damage(member.data_dir, VALUES[f"k1{index}"])

    for index, member in enumerate(cluster.members):
        options = f"--endpoints={member.endpoint}", "--user=root:one"
        _, out, err = await run(ETCDCTL, *options, "get", f"k{index}", "-w", "json")
        assert not err and b64decode(json.loads(out)["kvs"][0]["value"]) == VALUES[f"k{index}"]
        status, _, err = await run(ETCDCTL, *options, "snapshot", "save", str(tmp_path / member.name))
        assert status == 0, err
    _, said = await quorumlog("doctor", f"--endpoints={','.join(cluster.endpoints)}", "--user=root:one")
    assert said.count("repaired since startup: 2") == 3, said
    assert [member.pid for member in cluster.members] == pids and len(cluster.running()) == 3


async def test_a_single_member_is_scrubbed_and_salvaged(make_cluster: MakeCluster, tmp_path):
    cluster = make_cluster(size=1, extra_args=[*SHORT_LOG, "--corrupt-check-time=1s"])
    [member] = cluster.members
    cluster.start()
    await fill(cluster)
    damage(member.data_dir, VALUES["k7"])
    await until_logged(cluster, 0, "the value of 'k7'")
    _, said = await quorumlog("doctor", f"--endpoints={member.endpoint}")
    assert "not repaired yet: 1" in said and "overwrite the keys" in said
    async with Client(member.endpoint, timeout_s=60) as client, Rpc(member.endpoint) as rpc:
        with pytest.raises(
            grpc.aio.AioRpcError, match=r"(?s)UNAVAILABLE.*is damaged on this member"
        ) as caught:
            await rpc.put(PutRequest(key=b"k7", prev_kv=True), timeout_s=60)  # a client would retry so long
        assert caught.value.trailing_metadata()["quorumlog-applied"] == "no"
        await client.put("k8", b"new", prev_kv=True)
    await cluster.stop(0)

    save = "snapshot", "save", tmp_path / "backup", "--data-dir", member.data_dir
    status, said = await quorumlog(*save)
    assert status == 1 and "--salvage saves what is intact" in said
    status, said = await quorumlog(*save, "--salvage")
    assert status == 0 and "lost: the key 'k7', written at revision" in said
    _, said = await quorumlog(*save, "--salvage", "--force", "-w", "json")
    assert [b64decode(lost["key"]) for lost in json.loads(said)["lost_keys"]] == [b"k7"]
