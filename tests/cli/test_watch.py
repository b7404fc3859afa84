"""`quorumlog watch`, with a real etcd."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from kvstore.client import SyncClient
from tests.cli.helpers import assert_one_line, quorumlog


@contextmanager
def watch(etcd: str, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    environment = {**os.environ, "QUORUMLOG_ENDPOINTS": etcd}
    command = [sys.executable, "-m", "quorumlog", "watch", *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as process:
        yield process
        process.kill()


def lines(process: subprocess.Popen[str], count: int) -> list[str]:
    assert process.stdout is not None
    return [process.stdout.readline().rstrip("\n") for _ in range(count)]


@pytest.mark.slow
def test_changes_as_text_as_json_and_for_a_program(etcd: str, key: str, tmp_path: Path) -> None:
    with SyncClient(etcd) as client:
        start = str(client.put(key, "one").header.revision)
        client.put(key, "two")
        client.delete(key)
    program = ["sh", "-c", 'echo "$QUORUMLOG_WATCH_TYPE $QUORUMLOG_WATCH_KEY $(cat)"; exit 1']
    with (
        watch(etcd, key, "--rev", start, "--prev-kv") as plain,
        watch(etcd, key, "--rev", start, "-o", "json") as machine,
        watch(etcd, key, "--rev", start, "-o", "text-json") as text,
        watch(etcd, key, "--rev", start, "--", *program) as running,
    ):
        assert lines(plain, 8) == ["PUT", key, "one", "PUT", key, "one", key, "two"]
        assert lines(plain, 5) == ["DELETE", key, "two", key, ""]
        assert [json.loads(line)["type"] for line in lines(machine, 3)] == ["PUT", "PUT", "DELETE"]
        assert [json.loads(line)["kv"]["value"] for line in lines(text, 2)] == ["one", "two"]
        assert lines(running, 3) == [f"PUT {key} one", f"PUT {key} two", f"DELETE {key} "]


def test_what_cannot_be_watched(etcd: str, key: str) -> None:
    assert_one_line(quorumlog("watch", key, "--", endpoints=etcd), 2, "no program")
    assert_one_line(quorumlog("watch", key, "--", "no-such-program", endpoints=etcd), 2, "no-such-program")
    with SyncClient(etcd) as client:
        for _ in range(2):
            revision = client.put(key).header.revision
        client.compact(revision)
    assert_one_line(quorumlog("watch", key, "--rev", "1", endpoints=etcd), 1, "compacted")
