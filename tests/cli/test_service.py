"""`quorumlog service`, with a real etcd."""

import json
import subprocess
import sys

import pytest

from kvstore.client import SyncClient
from tests.cli.helpers import assert_one_line, ok, quorumlog


def test_a_service_is_found_while_its_program_runs(etcd: str) -> None:
    resolve = [sys.executable, "-m", "quorumlog", "service", "resolve", "cli-pay", "-o", "json"]
    register = ("service", "register", "cli-pay", "10.0.0.7:80", "--label", "zone=a=b")
    found = json.loads(ok(quorumlog(*register, "--", *resolve, endpoints=etcd)))
    assert found == [{"name": "cli-pay", "address": "10.0.0.7:80", "labels": {"zone": "a=b"}}]
    assert_one_line(quorumlog("service", "resolve", "cli-pay", endpoints=etcd), 1, "no instance of cli-pay")


def test_what_the_commands_print(etcd: str) -> None:
    with (
        SyncClient(etcd) as client,
        client.service_register("cli-ship", "10.0.0.7:80", {"zone": "a", "note": "\x1b[2J"}),
        client.service_register("cli-ship", "10.0.0.8:80"),
    ):
        shown = ok(quorumlog("service", "list", endpoints=etcd))
        assert "cli-ship  10.0.0.7:80  zone=a,note=\\x1b[2J\n" in shown
        assert ok(quorumlog("service", "resolve", "cli-ship", endpoints=etcd)) == "10.0.0.7:80\n10.0.0.8:80\n"


@pytest.mark.slow
def test_a_watch_prints_all_addresses_after_each_change(etcd: str) -> None:
    command = [sys.executable, "-m", "quorumlog", "service", "watch", "cli-buy", "--endpoints", etcd]
    with SyncClient(etcd) as client, subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"\n"
        with client.service_register("cli-buy", "h:2"), client.service_register("cli-buy", "h:1"):
            assert [process.stdout.readline() for _ in range(2)] == [b"h:2\n", b"h:1 h:2\n"]
        process.kill()


def test_a_wrong_argument_is_explained() -> None:
    for arguments, reason in (
        (("register", "Pay", "h:1"), "lower-case"),
        (("register", "pay", "h"), "HOST:PORT"),
        (("register", "pay", "h:1", "--label", "zone"), "KEY=VALUE"),
        (("register", "pay", "h:1", "--ttl", "0"), "--ttl"),
        (("register", "pay", "h:1", "--", "no-such-program"), "no-such-program"),
        (("resolve", "a/b"), "lower-case"),
    ):
        assert_one_line(quorumlog("service", *arguments), 2, reason)
