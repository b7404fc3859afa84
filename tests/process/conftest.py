"""Clusters for the tests. They end with the test, and a failed test shows their logs.

QUORUMLOG_TEST_KIND=etcd runs the same tests against real etcd. This checks the helpers, the histories and
their checkers. Tests of features that only quorumlog has are then skipped.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from pathlib import Path
from typing import Any, cast

import pytest

from tests.support.cluster.cluster import Kind, LocalCluster
from tests.support.cluster.script import Script
from tests.support.ports import port_block

KIND = cast(Kind, os.environ.get("QUORUMLOG_TEST_KIND", "quorumlog"))

MakeCluster = Callable[..., LocalCluster]
_clusters = pytest.StashKey[list[LocalCluster]]()


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "ours: of a promise that etcd does not make, or words differently")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    # Start the shared cluster late, so that it does not run at the same time as the others.
    items.sort(key=lambda item: "shared" in getattr(item, "fixturenames", ()))
    if KIND == "quorumlog":
        return
    left_out = [item for item in items if item.get_closest_marker("ours")]
    config.hook.pytest_deselected(items=left_out)
    items[:] = [item for item in items if item not in left_out]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed:
        shared = [item.funcargs["shared"]] if "shared" in getattr(item, "funcargs", {}) else []
        for cluster in (*item.stash.get(_clusters, []), *shared):
            for name, text in cluster.logs().items():
                report.sections.append((f"{cluster.kind} {name} in {cluster.directory.name}", text))
    return report


@pytest.fixture
def make_cluster(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[MakeCluster]:
    """Return a function that makes a cluster of the tested kind. All clusters end with the test.

    The data of a passed test is removed, because three etcd nodes leave 400 MB.
    """
    made: list[LocalCluster] = []
    request.node.stash[_clusters] = made

    def make(made_by: type[LocalCluster] = LocalCluster, **options: Any) -> LocalCluster:
        options.setdefault("kind", KIND)
        cluster = made_by(tmp_path / f"cluster{len(made) + 1}", **options)
        made.append(cluster)
        return cluster

    yield make
    for cluster in made:
        cluster.close()
        cluster.remove_data()


@pytest.fixture(scope="package")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """One cluster of three nodes for all tests that only send requests to it."""
    with LocalCluster(tmp_path_factory.mktemp("shared"), kind=KIND) as cluster:
        cluster.start()
        asyncio.run(cluster.wait_healthy())
        yield cluster
    cluster.remove_data()


@pytest.fixture
async def shared(shared_cluster: LocalCluster) -> AsyncIterator[LocalCluster]:
    """The shared cluster. Afterwards this fixture checks that the same processes still run and serve."""
    pids = [member.pid for member in shared_cluster.members]
    yield shared_cluster
    await shared_cluster.wait_healthy()
    assert [member.pid for member in shared_cluster.members] == pids


@pytest.fixture
def script(tmp_path: Path) -> Iterator[Script]:
    made = Script(tmp_path / "cluster", port_block())
    yield made
    if (made.directory / "cluster").exists():
        made.ok("wipe")
