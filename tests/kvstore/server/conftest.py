"""A client of the local server, and servers that the tests of one module share."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.kvstore.server.pair import Pair
from tests.support.etcd import running_etcd
from tests.support.kvstore.replicas import LocalServer
from tests.support.kvstore.rpc import Client
from tests.support.kvstore.value_files import with_value_files


async def _use_value_files(server: LocalServer) -> None:
    with_value_files(server.store)


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    directory: Path = tmp_path_factory.mktemp("twin")
    with running_etcd(directory / "etcd") as etcd:
        server = LocalServer(str(directory / "state"))
        server.run(_use_value_files(server))
        pair = Pair(Client(server.port), Client(etcd.client_port))
        yield pair
        pair.ours.close()
        pair.theirs.close()
        server.stop()


@pytest.fixture
def client(server: LocalServer) -> Iterator[Client]:
    client = Client(server.port)
    yield client
    client.close()
