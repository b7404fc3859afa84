"""`quorumlog lease`, `lock` and `elect`, with a real etcd."""

import asyncio
import json
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from kvstore.client import Client, SyncClient
from quorumlog_cli.commands import lock
from quorumlog_cli.console.exits import Exit
from quorumlog_cli.main import main
from tests.cli.helpers import assert_one_line, ok, quorumlog
from tests.support.endpoints import refusing_endpoint


def test_the_life_of_a_lease(etcd: str, key: str) -> None:
    lease = ok(quorumlog("lease", "grant", "60", endpoints=etcd)).strip()
    ok(quorumlog("put", key, "v", "--lease", lease, endpoints=etcd))
    assert ok(quorumlog("lease", "keep-alive", "--once", lease, endpoints=etcd)) == "renewed for 60 s\n"
    assert ok(quorumlog("lease", "status", lease, endpoints=etcd)).splitlines()[1:] == [key]
    status = json.loads(ok(quorumlog("lease", "status", lease, "-o", "json", endpoints=etcd)))
    assert status["id"] == lease and status["ttl_s"] == 60 and len(status["keys"]) == 1
    assert lease in ok(quorumlog("lease", "list", endpoints=etcd)).split()
    assert ok(quorumlog("lease", "revoke", lease, endpoints=etcd)) == f"revoked {lease}\n"
    assert ok(quorumlog("get", key, endpoints=etcd)) == ""
    for command in (("status",), ("keep-alive", "--once")):
        assert_one_line(quorumlog("lease", *command, lease, endpoints=etcd), 1, f"no lease {lease}")
    assert_one_line(quorumlog("lease", "revoke", lease, endpoints=etcd), 1, "lease not found")


def test_a_lock_around_a_program(etcd: str, key: str) -> None:
    program = ["sh", "-c", 'echo "$QUORUMLOG_LOCK_KEY $QUORUMLOG_LOCK_TOKEN"; exit "$0"']
    tokens = []
    for _ in range(2):
        held, token = ok(quorumlog("lock", key, "--", *program, "0", endpoints=etcd, env={"A": "b"})).split()
        assert held.startswith(key + "/")
        tokens.append(int(token))
    assert tokens[0] < tokens[1]
    assert_one_line(quorumlog("lock", key, "--", *program, "3", endpoints=etcd), 6, "exited with status 3")
    with SyncClient(etcd) as client:
        assert not client.get_prefix(key).kvs
    assert_one_line(quorumlog("lock", key, "--", "no-such-program", endpoints=etcd), 2, "no-such-program")


def test_the_status_tells_why_a_job_was_skipped(etcd: str, key: str) -> None:
    job = ("lock", key, "--wait", "0", "--", "sh", "-c")
    assert ok(quorumlog(*job, "echo ran", endpoints=etcd)) == "ran\n"
    assert_one_line(quorumlog(*job, "exit 5", endpoints=etcd), 6, "exited with status 5")
    with SyncClient(etcd) as client, client.lock(key):
        skipped = quorumlog(*job, "echo ran", endpoints=etcd)
    assert_one_line(skipped, 5, "is held by another client")
    assert not skipped.stdout
    with refusing_endpoint() as dead:
        assert_one_line(quorumlog(*job, "echo ran", endpoints=dead), 3, "cannot reach")
    assert_one_line(quorumlog("lock", key, "--wait", "soon"), 2, "or 0 for no wait")


@pytest.mark.slow
def test_a_user_at_a_terminal_is_told_why_the_lock_waits(
    etcd: str, key: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(lock, "NOTICE_S", 0.0)
    for is_terminal in (True, False):
        monkeypatch.setattr(sys.stderr, "isatty", lambda answer=is_terminal: answer)
        assert main(["lock", key, "--endpoints", etcd, "--", "true"]) == Exit.OK
        assert ("waiting: others are ahead" in capsys.readouterr().err) is is_terminal


@pytest.mark.slow
async def test_the_winner_leads_until_it_is_terminated(etcd: str, key: str) -> None:
    @asynccontextmanager
    async def elect(*arguments: str) -> AsyncIterator[asyncio.subprocess.Process]:
        command = (sys.executable, "-m", "quorumlog", "elect", key, *arguments, "--endpoints", etcd)
        process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE)
        try:
            yield process
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()

    async with (
        elect("--listen", "-o", "json") as listener,
        elect("10.0.0.7:80") as leader,
        asyncio.timeout(60),
        Client(etcd) as client,
    ):
        assert listener.stdout and leader.stdout
        held, value, token = [(await leader.stdout.readline()).decode().strip() for _ in range(3)]
        assert held.startswith(key + "/") and value == "10.0.0.7:80"
        told = json.loads(await listener.stdout.readline())
        assert told == {"key": held, "value": value, "token": int(token.removeprefix("token "))}
        async with elect("waits") as second:
            while len((await client.get_prefix(key)).kvs) < 2:  # noqa: ASYNC110  # another process puts it
                await asyncio.sleep(0.01)
            second.terminate()
            assert await second.wait() == Exit.INTERRUPTED
            assert len((await client.get_prefix(key)).kvs) == 1, "it has left the queue"
        leader.terminate()
        assert await leader.wait() == Exit.OK
        assert await client.leader(key) is None, "nobody waits for the end of its lease"


def test_an_election_around_a_program(etcd: str, key: str) -> None:
    program = ["sh", "-c", 'echo "$QUORUMLOG_ELECT_KEY $QUORUMLOG_ELECT_TOKEN"']
    held, token = ok(quorumlog("elect", key, "a", "--", *program, endpoints=etcd)).split()
    assert held.startswith(key + "/") and int(token) > 0
    for arguments in (("a",), ("--", "true")):
        assert_one_line(quorumlog("elect", key, "-l", *arguments, endpoints=etcd), 2, "--listen takes")
