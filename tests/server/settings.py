"""Settings of `serve`, and their errors."""

import argparse
from collections.abc import Mapping
from pathlib import Path

import pytest

from quorumlog_server.settings.flags import NewMember, ServeConfig, add_options, load, load_new_member
from raft import ConfigError, DataDirectory


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def use(data_dir: str) -> None:
    """Make a member's directory without the marker for etcd's variables."""
    member = new_member()
    DataDirectory.open(data_dir, node_id=member.node_id, members=member.members).close()


N1, N2, N3 = (f"http://127.0.0.1:{port}" for port in (2380, 2390, 2400))
CERTIFICATE = ["--cert-file", "c", "--key-file", "k"]
PEERS = ["--peer-cert-file", "c", "--peer-key-file", "k", "--peer-trusted-ca-file", "ca"]
CLIENTS_TOO = [*CERTIFICATE, "--trusted-ca-file", "ca"]


def settings(*args: str, env: Mapping[str, str] | None = None) -> ServeConfig:
    parser = argparse.ArgumentParser()
    add_options(parser)
    return load(parser.parse_args(args), env or {})


def new_member(*args: str, env: Mapping[str, str] | None = None) -> NewMember:
    parser = argparse.ArgumentParser()
    add_options(parser)
    return load_new_member(parser.parse_args(args), env or {})


def faults(*args: str, env: Mapping[str, str] | None = None) -> list[str]:
    with pytest.raises(ConfigError) as caught:
        settings(*args, env=env)
    return caught.value.faults
