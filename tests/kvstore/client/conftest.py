"""Servers for the client: a real etcd, and ours."""

from collections.abc import Iterator

import pytest

from tests.support.etcd import running_installed_etcd
from tests.support.kvstore.replicas import LocalServer


@pytest.fixture(scope="module")
def ours(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    server = LocalServer(str(tmp_path_factory.mktemp("ours")))
    yield f"127.0.0.1:{server.port}"
    server.stop()


@pytest.fixture(params=["etcd", "ours"])
def endpoint(request: pytest.FixtureRequest) -> str:
    return request.getfixturevalue(request.param)


@pytest.fixture(scope="session")
def installed_etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with running_installed_etcd(tmp_path_factory.mktemp("installed-etcd")) as member:
        yield member.endpoint


@pytest.fixture(params=[pytest.param("installed_etcd", marks=pytest.mark.slow), "ours"])
def history_endpoint(request: pytest.FixtureRequest) -> str:
    """Like `endpoint`, for tests that read much history. That can crash the etcd that other tests share."""
    return request.getfixturevalue(request.param)
