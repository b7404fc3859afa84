"""The option that chooses the nearest endpoint."""

import pytest

from quorumlog_cli.console.exits import UsageError
from quorumlog_cli.console.runner import run
from quorumlog_cli.main import build_parser


def is_nearest(line):
    async def action(client, output):
        return client.elsewhere(client.endpoints)._nearest

    words = [*line.split(), "--endpoints=never-dialled.test:1"]
    return run(build_parser("get").parse_args(words), action, is_write=False)


def test_the_option_and_the_variable_reach_the_client(monkeypatch):
    assert [*map(is_nearest, ["get k", "--nearest get k", "get --nearest k"])] == [False, True, True]
    monkeypatch.setenv("QUORUMLOG_NEAREST", "true")
    assert is_nearest("get k")
    monkeypatch.setenv("QUORUMLOG_NEAREST", "perhaps")
    with pytest.raises(UsageError, match="true or false"):
        is_nearest("get k")
