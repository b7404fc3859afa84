"""The suites of slow tests. CONTRIBUTING.md lists them, and says how long one should take."""

from __future__ import annotations

from typing import Final, NamedTuple


class Suite(NamedTuple):
    """Each list is a string of words."""

    tests: str
    """Prefixes of paths in tests/. A file belongs to the suite with the longest prefix of its path."""
    sources: str
    """Prefixes of the paths whose changes most likely affect the suite."""
    needs: str = ""
    """The arguments of tests/install-servers."""
    workers: int = 3
    """Processes of pytest. Tests of real servers mostly wait, but too many would cause elections."""
    distribution: str = "worksteal"
    """The `--dist` of pytest-xdist. With "loadfile", the fixtures of a module are built only once."""


SUITES: Final = {
    "raft": Suite(
        tests="raft/ raft_simulator/ mixed_programs/ ngrpc/",
        sources="raft/ ngrpc/",
    ),
    "mutations": Suite(
        tests="raft/testing/test_planted_bugs raft/testing/test_join_simulator",
        sources="raft/",
        workers=2,
    ),
    "explorer": Suite(tests="explorer/", sources="raft/core/", workers=2),
    "store": Suite(
        tests="kvstore/ powercut/ fuzz/",
        sources="kvstore/ raft/ proto/",
        needs="fault-tools etcd",
    ),
    "clusters": Suite(
        tests="cluster_simulator/ sites/",
        sources="quorumlog_server/ kvstore/ raft/ ngrpc/ coordinator/",
        workers=2,
    ),
    "members": Suite(
        tests="server/ process/",
        sources="quorumlog_server/ kvstore/ raft/ ngrpc/",
        needs="fault-tools",
    ),
    "faults": Suite(
        tests="""soak/ lab/ process/minority/ process/test_sick_members process/test_bad_disks
            process/test_faults""",
        sources="quorumlog_server/ kvstore/ raft/",
        needs="fault-tools sql drivers mysql etcd kubernetes",
    ),
    "cli": Suite(
        tests="""cli/ bench/ process/test_bench process/test_check_history process/test_cluster_sh
            process/test_demos process/test_doctor process/test_local_cluster""",
        sources="quorumlog_cli/ kvstore/client/ bench/ cluster.sh",
        needs="fault-tools browser",
    ),
    "search": Suite(
        tests="process/search/ process/test_fixture_in_projects docs/test_classic_bugs",
        sources="quorumlog_cli/testing/ quorumlog_cli/pytest_plugin.py examples/",
    ),
    "transactions": Suite(
        tests="coordinator/ library/ process/test_transactions process/test_coordinator_on_etcd",
        sources="coordinator/ packages/",
        needs="browser sql",
    ),
    "workflows": Suite(
        tests="library/workflows/ library/testing/",
        sources="coordinator/ packages/",
    ),
    "workflow-seeds": Suite(tests="workflow_simulator/", sources="coordinator/ packages/", workers=2),
    "databases": Suite(
        tests="""library/databases/ library/outbox/databases/ library/testing/databases/
            process/test_patroni""",
        sources="packages/",
        needs="sql drivers mysql pgbouncer pgpool haproxy rabbitmq",
    ),
    "upgrades": Suite(
        tests="compatibility/",
        sources="proto/ raft/storage/ raft/transport/ kvstore/storage/ coordinator/storage/",
        distribution="loadfile",  # or all workers would wait for the fixed ports of the stored data
    ),
    "docs": Suite(
        tests="docs/ style/ suites/",
        sources="docs/ design/ examples/",
        needs="curl sql",
    ),
    "install": Suite(
        tests="install/ release/ deploy/ support/ server/monitoring/test_alerts",
        sources="deploy/ release/ release.sh scripts/",
        needs="fault-tools promtool kubernetes minimal-debian",
        distribution="loadfile",
    ),
}


def suite_of(path: str) -> str | None:
    """Return the suite of a file in tests/, by its path from the top of the tree."""
    matches = {
        prefix: name
        for name, suite in SUITES.items()
        for prefix in suite.tests.split()
        if path.startswith(f"tests/{prefix}")
    }
    return matches[max(matches, key=len)] if matches else None
