"""Servers for the client: a real etcd, and ours."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.kvstore.replicas import LocalServer


@pytest.fixture(scope="module")
def ours(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    server = LocalServer(str(tmp_path_factory.mktemp("ours")))
    yield f"127.0.0.1:{server.port}"
    server.stop()


@pytest.fixture(params=["etcd", "ours"])
def endpoint(request: pytest.FixtureRequest) -> str:
    return request.getfixturevalue(request.param)
