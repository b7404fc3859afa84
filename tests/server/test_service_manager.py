"""A member tells systemd when it serves and when it stops."""

import asyncio
import os
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from quorumlog_server.member import parts
from quorumlog_server.service_manager import notify
from tests.support.members import config_for, running


@pytest.fixture(params=["file", "abstract"])
def manager(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[socket.socket]:
    """The socket of a service manager."""
    path = str(tmp_path / "notify") if request.param == "file" else f"@quorumlog-test-{os.getpid()}"
    monkeypatch.setenv("NOTIFY_SOCKET", path)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(path.replace("@", "\0"))
        listener.setblocking(False)
        yield listener


def test_the_manager_is_told(manager: socket.socket) -> None:
    notify("READY=1")
    assert manager.recv(100) == b"READY=1"


async def told(manager: socket.socket) -> list[str]:
    """Return the assignments of the next datagram."""
    data = await asyncio.wait_for(asyncio.get_running_loop().sock_recv(manager, 1000), 20)
    return data.decode().splitlines()


@pytest.mark.parametrize("manager", ["file"], indirect=True)
async def test_a_member_is_ready_once_it_serves_and_not_before(
    manager: socket.socket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    publish = parts.publish_member

    async def publish_and_look(*arguments: Any, **more: Any) -> None:
        assert await told(manager) == ["STATUS=waiting for a majority of the members to start"]
        await publish(*arguments, **more)
        with pytest.raises(BlockingIOError):
            manager.recv(1000)

    monkeypatch.setattr(parts, "publish_member", publish_and_look)
    config = config_for(tmp_path / "data")
    async with running(config):
        assert await told(manager) == ["READY=1", f"STATUS=serving clients on {config.listen_client_urls[0]}"]
    assert await told(manager) == ["STOPPING=1", "STATUS=stopping"]


def test_a_manager_that_is_gone_does_no_harm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "none"))
    notify("READY=1")
    assert "cannot send 'READY=1' to the service manager" in caplog.text
