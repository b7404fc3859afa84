"""The pytest plugin: the fixture `quorumlog_cluster`, and the report of a failed test.

pytest loads it in every environment that has the server, so it imports the rest only when a test needs it.
"""

from __future__ import annotations

import sys
from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from quorumlog_cli.testing import LocalCluster


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers", "quorumlog_cluster(size, zones, ack_policy, flags): configures the fixture of that name"
    )


@pytest.fixture
def quorumlog_cluster(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[LocalCluster]:
    """A new cluster of three real nodes, with fault injection. See `quorumlog manual partition-tests`.

    The marker `quorumlog_cluster` takes the arguments of `quorumlog_cli.testing.LocalCluster`.
    """
    from quorumlog_cli.cluster import disk, shadowing

    shadowing.check_client_is_importable()
    from quorumlog_cli.testing import LocalCluster

    marker = request.node.get_closest_marker("quorumlog_cluster", pytest.mark.quorumlog_cluster.mark)
    options = {"directory": tmp_path_factory.mktemp("quorumlog"), **marker.kwargs}
    failures = request.session.testsfailed
    with LocalCluster(*marker.args, **options) as cluster:
        yield cluster
    if request.session.testsfailed == failures and "directory" not in marker.kwargs:
        disk.remove_data(node.direct for node in cluster.nodes)


@pytest.hookimpl(hookwrapper=True)  # the older kind of wrapper, which pytest 7 has too
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, None]:
    """Add the faults and logs of each cluster among the fixtures of a failed test."""
    report = (yield).get_result()
    if report.failed and (testing := sys.modules.get("quorumlog_cli.testing")):
        fixtures = getattr(item, "funcargs", None) or {}
        for cluster in {value for value in fixtures.values() if isinstance(value, testing.LocalCluster)}:
            report.sections.append(("quorumlog cluster", cluster.report()))
