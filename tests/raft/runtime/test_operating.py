"""An embedded group with the certificates and the metrics of the guide."""

import asyncio
import re
import subprocess
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry

import raft
from raft.metrics import NodeCollector
from tests.support import ROOT
from tests.support.ports import free_ports


def machine() -> raft.JsonMachine:
    return raft.JsonMachine(list.append, [])


@pytest.mark.slow
async def test_members_with_tls_may_have_https_urls(tmp_path: Path) -> None:
    [commands] = re.findall(
        r"(?s)```sh\n(openssl .*?)```", (ROOT / "docs/raft/embedding.md").read_text("utf-8")
    )
    await asyncio.to_thread(
        subprocess.run, ["bash", "-ec", commands], cwd=tmp_path, check=True, capture_output=True
    )
    tls = raft.PeerTls(*(str(tmp_path / name) for name in ("a.crt", "a.key", "ca.crt")))
    first, second = (f"https://127.0.0.1:{port}" for port in free_ports(2))

    def config(name: str, **settings) -> raft.NodeConfig:
        return raft.NodeConfig(
            data_dir=str(tmp_path / name), transport=raft.TransportOptions(tls=tls), **settings
        )

    async with AsyncExitStack() as stack:
        founder = await raft.Node.start(config("1", node_id=1, members=raft.members_at(first)), machine())
        stack.push_async_callback(founder.stop)
        joining = raft.Node.join(config("2", peer_urls=(second,)), machine(), first)
        node_id, joined = await asyncio.gather(founder.admit(second), joining)
        stack.push_async_callback(joined.stop)
        await joined.propose(["a"], timeout_s=60)
        assert founder.members[node_id].peer_urls == (second.replace("https", "http"),)


def test_an_https_url_without_tls_is_refused() -> None:
    with pytest.raises(raft.ConfigError, match="needs TLS: pass transport="):
        raft.NodeConfig(data_dir="d", node_id=1, members=raft.members_at("https://127.0.0.1:1"))


async def test_any_thread_can_scrape_a_node(tmp_path: Path) -> None:
    members = raft.members_at(f"127.0.0.1:{free_ports(1)[0]}")
    node = await raft.Node.start(
        raft.NodeConfig(data_dir=str(tmp_path), node_id=1, members=members), machine()
    )
    try:
        registry = CollectorRegistry(auto_describe=True)
        registry.register(NodeCollector(node))
        await node.propose(["a"], timeout_s=60)
        before = node.status().applied_index  # the node may go on to apply entries of its own
        applied = await asyncio.to_thread(registry.get_sample_value, "etcd_server_proposals_applied_total")
        assert 0 < before <= applied <= node.status().applied_index
        assert registry.get_sample_value("etcd_server_is_leader") == 1
        assert registry.get_sample_value("quorumlog_ack_policy_enabled") == 0
    finally:
        await node.stop()
