"""The suites of slow tests. CONTRIBUTING.md lists them, and says how long one should take."""

from functools import partial
from typing import Final, NamedTuple

from tests.support.releases import RELEASES


class Suite(NamedTuple):
    """Each list is a string of words."""

    tests: str
    """Prefixes of paths in tests/. A file belongs to the suite with the longest prefix of its path."""
    sources: str = ""
    """Prefixes of the paths outside tests/ whose changes most likely affect the suite."""
    keywords: str = ""
    """If there are any, the suite owns no file. It takes only the slow tests that have one in their id."""
    needs: str = ""
    """The arguments of tests/install-servers."""
    workers: int = 3
    """Processes of pytest. Tests of real servers mostly wait, but too many would cause elections."""
    distribution: str = "worksteal"
    """The `--dist` of pytest-xdist. With "loadfile", the fixtures of a module are built only once."""
    only_computes: bool = False
    """Whether its tests run on virtual time, so that they pass however little CPU time they get."""
    has_fixed_ports: bool = False
    """Whether each worker needs a network namespace to run at the same time as the others."""

    def match_length(self, path: str) -> int:
        """Return the length of its longest prefix of a path from the top of the tree, or 0."""
        return max((len(each) for each in self.tests.split() if path.startswith(f"tests/{each}")), default=0)


simulations = partial(Suite, workers=2, only_computes=True)
mutations = partial(simulations, keywords="planted_bug")
"""Planted bugs test a simulator and its judges, so a change of the product does not select them."""


SUITES: Final = {
    "raft": Suite(
        tests="raft/ raft_simulator/ mixed_programs/ ngrpc/",
        sources="raft/ ngrpc/",
        needs="nghttp2",
    ),
    "explorer": simulations(tests="explorer/", sources="raft/core/"),
    "store": Suite(
        tests="kvstore/ powercut/ fuzz/",
        sources="kvstore/ raft/ proto/",
        needs="fault-tools etcd",
    ),
    "clusters": simulations(
        tests="cluster_simulator/ sites/",
        sources="quorumlog_server/ kvstore/ raft/ ngrpc/ coordinator/",
    ),
    "members": Suite(
        tests="server/ process/",
        sources="quorumlog_server/ kvstore/ raft/ ngrpc/",
        needs="fault-tools nginx",
    ),
    "faults": Suite(
        tests="""partitions/ soak/ lab/ process/minority/ process/test_sick_members process/test_bad_disks
            process/test_faults process/test_bank""",
        sources="quorumlog_server/ kvstore/ raft/",
        needs="fault-tools",
    ),
    "cli": Suite(
        tests="""cli/ bench/ process/test_bench process/test_check_history process/test_cluster_sh
            process/test_demos process/test_doctor process/test_local_cluster""",
        sources="quorumlog_cli/ kvstore/client/ bench/ cluster.sh",
        needs="fault-tools browser etcd-3.7",
    ),
    "search": Suite(
        tests="process/search/ process/test_fixture_in_projects docs/test_classic_bugs",
        sources="quorumlog_cli/testing/ quorumlog_cli/pytest_plugin.py examples/",
    ),
    "transactions": Suite(
        tests="""coordinator/ library/ process/test_transactions process/test_coordinator_on_etcd
            soak/test_short_runs_of_transactions""",
        sources="coordinator/ packages/",
        needs="browser fault-tools sql drivers mysql etcd",
    ),
    "workflows": Suite(
        tests="library/workflows/ library/testing/ library/growth/",
        sources="coordinator/ packages/",
    ),
    "workflow-seeds": simulations(tests="workflow_simulator/", sources="coordinator/ packages/"),
    "databases": Suite(
        tests="""library/databases/ library/outbox/databases/ library/testing/databases/
            process/test_patroni""",
        sources="packages/",
        needs="sql drivers mysql pgbouncer pgpool haproxy rabbitmq rabbitmq-4 kafka",
    ),
    "interop": Suite(
        tests="interop/",
        sources="coordinator/ ngrpc/ kvstore/ proto/ quorumlog_server/ examples/node/",
        needs="sql mysql etcd-3.6 etcd-3.7 jetcd dtmcli-java openapi-generator",
        workers=2,  # the compiler of Go and the bank keep two cores busy
    ),
    "upgrades": Suite(
        tests="compatibility/",
        sources="proto/ raft/ kvstore/ coordinator/ packages/ quorumlog_server/ quorumlog_cli/",
        needs="fault-tools",
        workers=4,  # a member that starts on a copied directory waits for 15 s
        has_fixed_ports=True,
    ),
    "docs": Suite(
        tests="docs/ style/ suites/",
        sources="docs/ design/ examples/",
        needs="curl sql kafka",
    ),
    "install": Suite(
        tests="install/ release/ deploy/ support/ server/monitoring/test_alerts",
        sources="deploy/ tools/",
        needs="fault-tools promtool kubernetes minimal-debian python-3.14 python-3.15",
        distribution="loadfile",
    ),
    "arm64": Suite(
        tests="arm64/",
        sources="""ngrpc/ raft/_file_writer.pyx raft/_frames.pyx raft/storage/
            kvstore/accelerated/ kvstore/storage/""",
        needs="arm64",
        distribution="loadfile",
    ),
    "mutations": mutations(tests="raft/testing/ raft_simulator/ explorer/", sources="raft/testing/"),
    "cluster-mutations": mutations(tests="cluster_simulator/ sites/", sources="kvstore/checking/"),
    "workflow-mutations": mutations(tests="workflow_simulator/"),
    "power-cut-mutations": Suite(tests="powercut/", keywords="planted_bug", needs="fault-tools"),
    "older-releases": Suite(
        tests="compatibility/",
        keywords=" ".join(release.version for release in RELEASES[:-1]),
        needs="fault-tools",
        workers=4,
        has_fixed_ports=True,
    ),
}


def owner_of(path: str) -> str | None:
    """Return the suite that owns a file in tests/, by its path from the top of the tree."""
    owners = {suite.match_length(path): name for name, suite in SUITES.items() if not suite.keywords}
    return owners[max(owners)] if max(owners) else None


def suites_in(path: str) -> set[str]:
    """Return the owner of a file, and the suites that may take tests from it."""
    takers = {name for name, suite in SUITES.items() if suite.keywords and suite.match_length(path)}
    return takers | {owner} if (owner := owner_of(path)) else takers


def suite_of(test: str) -> str | None:
    """Return the suite of a slow test, by its id, which begins with the path of its file."""
    takers = (name for name in suites_in(test) if any(word in test for word in SUITES[name].keywords.split()))
    return next(takers, owner_of(test))
