"""`quorumlog user`, `role` and `auth`, compared with etcdctl, on etcd and on a member of ours."""

import asyncio
import json
import os
import pty
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cli.helpers import Outcome, assert_one_line, ok, quorumlog
from tests.support.cluster.cluster import LocalCluster
from tests.support.etcd import ETCDCTL

CHANGES = """\
role add r
role grant-permission r read config/ --prefix
role grant-permission r write a c
role grant-permission r readwrite one
role grant-permission --from-key r READ z
role get r
role list
user add ada:pw
user add bob --no-password
user grant-role ada r
user get ada
user get bob
user get ada --detail
user list
user revoke-role ada r
user delete ada
user delete bob
role revoke-permission r one
role revoke-permission r a c
role revoke-permission r config/ --prefix
role revoke-permission r z --from-key
role get r
role delete r
user list
""".splitlines()


@pytest.fixture(params=["etcd", "quorumlog"])
def endpoint(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    with LocalCluster(tmp_path, kind=request.param, size=1) as cluster:
        cluster.start()
        asyncio.run(cluster.wait_healthy())
        yield cluster.members[0].endpoint


def ours(endpoint: str, line: str, stdin: bytes = b"") -> Outcome:
    return quorumlog(*line.split(), "--timeout=50", stdin=stdin, endpoints=endpoint)


def theirs(endpoint: str, line: str) -> str:
    options = [f"--endpoints={endpoint}", "--dial-timeout=50s", "--command-timeout=50s"]
    return subprocess.check_output([ETCDCTL, *options, *line.split()], text=True, env={})


@pytest.mark.slow
def test_the_output_is_that_of_etcdctl(endpoint: str) -> None:
    expected = [theirs(endpoint, line) for line in CHANGES]
    for line, text in zip(CHANGES, expected, strict=True):
        assert ok(ours(endpoint, line)) == text, line
        if line.split()[1] in ("get", "list") and "--detail" not in line:
            line += " -w json"
            assert json.loads(ok(ours(endpoint, line))) == json.loads(theirs(endpoint, line)), line
    assert ok(ours(endpoint, "auth status")) == theirs(endpoint, "auth status")


@pytest.mark.slow
def test_two_commands_require_a_password(endpoint: str, tmp_path: Path) -> None:
    file = tmp_path / "password"
    file.write_bytes(" sécret:1\r\nmore\r\n".encode("utf-16"))
    root = f"--user root --password-file {file}"
    assert_one_line(ours(endpoint, "auth enable"), 1, "root user does not exist")
    assert ok(ours(endpoint, "user add root", file.read_bytes())) == "User root created\n"
    assert_one_line(ours(endpoint, "user add root:other"), 1, "already exists")

    enabled = ours(endpoint, "auth enable")
    assert (enabled.status, enabled.text) == (0, "Authentication Enabled\n")
    assert "granted the root role" in enabled.stderr and "--coordinator-token-file" in enabled.stderr
    assert_one_line(ours(endpoint, "user add eve:pw"), 1, "log in with --user")
    assert "Status: true" in ok(ours(endpoint, f"auth status {root}"))
    assert "<open ended>" in ok(ours(endpoint, f"user get root --detail {root}"))

    ok(ours(endpoint, f"role add \x1b[2J {root}"))
    assert ok(ours(endpoint, f"role list {root}")) == "\\x1b[2J\nroot\n"
    assert ok(ours(endpoint, f"user passwd root --interactive=false {root}", b"new")) == "Password updated\n"
    assert_one_line(ours(endpoint, f"auth disable {root}"), 1, "invalid user ID or password")
    assert ok(ours(endpoint, "auth disable --user root:new")) == "Authentication Disabled\n"


@pytest.mark.slow
@pytest.mark.parametrize(("again", "status"), [(b"s3cret", 0), (b"secret", 2)])
def test_the_prompt_asks_twice_and_shows_nothing(etcd: str, again: bytes, status: int) -> None:
    master, slave = pty.openpty()
    script = 'exec 2>"$1" <"$1"; shift; exec "$@"'  # makes the terminal the controlling one
    add = [sys.executable, "-m", "quorumlog", "user", "add", "typed", "--timeout=50", "--endpoints", etcd]
    command = ["bash", "-c", script, "-", os.ttyname(slave), *add]
    shown = b""
    with (
        subprocess.Popen(command, stdout=subprocess.DEVNULL, start_new_session=True) as process,
        open(master, "r+b", buffering=0) as terminal,
    ):
        for prompt, answer in ((b"New password of typed: ", b"s3cret"), (b"again: ", again)):
            while not shown.endswith(prompt):
                shown += terminal.read(1)
            terminal.write(answer + b"\n")
        assert process.wait(60) == status
    os.close(slave)
    assert b"s3cret" not in shown
    assert (ours(etcd, "user delete typed").status == 0) == (status == 0)


@pytest.mark.parametrize(
    ("line", "stdin", "says"),
    [
        ("user add ada", b"", "password is empty"),
        ("user passwd ada", b"\ns3cret", "password is empty"),
        ("user add ada", b"s3cret" * 1000, "limit of 4096 bytes"),
        ("user add ada", b"s3cret\xff", "UTF-8"),
        ("user add ada:s3cret\udcff", b"", "UTF-8"),
        ("user add :s3cret", b"", "neither part empty"),
        ("user add ada --no-password --new-user-password s3cret", b"", "not allowed with"),
        ("role grant-permission r all k", b"", "readwrite"),
        ("role grant-permission r read a b --prefix", b"", "cannot be used with"),
    ],
    ids=lambda value: ascii(value[:30]),
)
def test_a_mistake_sends_nothing_and_shows_no_password(etcd: str, line: str, stdin: bytes, says: str) -> None:
    outcome = ours(etcd, line, stdin)
    assert_one_line(outcome, 2, says)
    assert "s3cret" not in outcome.stderr
