"""Imports take most of the time of a simple command, so it loads only what it uses."""

import subprocess
import sys

import pytest

import kvstore.client
from tests.support.kvstore.replicas import LocalServer

SCRIPT = """
import gc, sys
from quorumlog_cli.main import main

collections = []
gc.collect()
gc.callbacks.append(lambda *_: collections.append(1))
status = main()
print(len(collections), *sys.modules)
sys.exit(status)
"""

PARTS = ["ack_policy", "auth", "history", "lease", "lock", "service", "sync", "undo", "watch"]
UNUSED = {
    *(f"kvstore.client.{part}" for part in PARTS),
    *("raft", "coordinator", "grpc", "uvloop", "psutil", "cryptography"),
    *("ngrpc.rpc.server", "ngrpc.tls.credentials", "quorumlog.errors", "quorumlog.io"),
    *("hashlib", "json", "shutil", "urllib.parse"),
}
FOR_LOCKS = {"kvstore.client.lease", "kvstore.client.lock", "kvstore.client.watch", "psutil", "shutil"}


@pytest.mark.parametrize(
    ("command", "used"),
    [
        ("put started v", set()),
        ("del started", set()),
        ("txn", {"json"}),
        ("member list", {"urllib.parse"}),
        ("status", {"urllib.parse"}),
        ("lock started -- true", FOR_LOCKS | {"json"}),
    ],
)
def test_a_command_imports_little_and_collects_no_garbage(etcd, command, used):
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT, *command.split()],
        input="\nput started v\n\n\n",
        env={"QUORUMLOG_ENDPOINTS": etcd},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    collections, *modules = done.stdout.splitlines()[-1].split()
    assert UNUSED.intersection(modules) <= used
    assert collections == "0"


@pytest.mark.slow
def test_a_backup_is_saved_without_importing_the_server(tmp_path):
    server = LocalServer(str(tmp_path / "state"))
    try:
        words = "snapshot", "save", tmp_path / "backup", f"--endpoints=127.0.0.1:{server.port}"
        printed = subprocess.check_output([sys.executable, "-c", SCRIPT, *words], text=True)
    finally:
        server.stop()
    assert not {"raft", "kvstore.store", "plyvel"}.intersection(printed.splitlines()[-1].split())


def test_the_client_finds_each_name_that_it_imports_late():
    assert set(kvstore.client.__all__) <= set(dir(kvstore.client))
    for name in kvstore.client.__all__:
        getattr(kvstore.client, name)
    assert not hasattr(kvstore.client, "Clint")
