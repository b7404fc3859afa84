"""The pytest plugin: the `quorumlog_cluster` fixture, the `quorumlog_everywhere` marker, and their reports.

pytest loads it wherever the server is installed, so it defers its imports until a test needs them.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Generator, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import pytest

if TYPE_CHECKING:
    from quorumlog_cli.testing import LocalCluster
    from quorumlog_cli.testing.search.cases import Case
    from quorumlog_cli.testing.search.pytest_runs import PytestRuns

_RUNS: Final[pytest.StashKey[PytestRuns]] = pytest.StashKey()
"""The runs of a test under fault search."""
_MARKER_ERROR: Final = pytest.StashKey[str]()
"""The reason why the fault search cannot run on a test."""
_CASE: Final[pytest.StashKey[Case]] = pytest.StashKey()
_TIMER: Final = pytest.StashKey[Any]()
"""The pytest-timeout settings that limit a test, including its fixtures."""


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("quorumlog")
    group.addoption(
        "--quorumlog-strict",
        action="store_true",
        help="fail a test if a fault never happened, or if assert_linearizable has allowed a stale read",
    )
    group.addoption(
        "--quorumlog-case",
        metavar="CASE",
        help="run only this case of tests marked quorumlog_everywhere, such as txn:balance:1:lost-response",
    )
    group.addoption(
        "--quorumlog-keep-going",
        action="store_true",
        help="go on after a case of quorumlog_everywhere has failed, and list all that fail",
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers", "quorumlog_cluster(size, zones, ack_policy, flags): configures the fixture of that name"
    )
    config.addinivalue_line(
        "markers",
        "quorumlog_everywhere(budget_s, timeout_s, raises, share_nodes, user, password, faults, hold_s, "
        "partitions, partition_s): runs the test again with each fault at each of its requests "
        "to quorumlog_cluster",
    )
    if text := config.getoption("quorumlog_case"):
        from quorumlog_cli.testing.search.cases import Case

        try:
            config.stash[_CASE] = Case.parse(text)
        except ValueError as error:
            raise pytest.UsageError(f"--quorumlog-case: {error}") from None


@pytest.fixture
def quorumlog_cluster(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[LocalCluster]:
    """A new cluster of three real nodes, with fault injection. See `quorumlog manual partition-tests`.

    The marker `quorumlog_cluster` takes the arguments of `quorumlog_cli.testing.LocalCluster`.
    """
    start = partial(_new_cluster, request, tmp_path_factory)
    runs = request.node.stash.get(_RUNS, None)
    with nullcontext(runs.cluster(start)) if runs else start() as cluster:
        yield cluster


@contextmanager
def _new_cluster(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[LocalCluster]:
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


@pytest.hookimpl(tryfirst=True)  # before other plugins that repeat tests
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> bool | None:
    """Run the fault search if the test has the marker."""
    marker = item.get_closest_marker("quorumlog_everywhere")
    if marker is None or item.config.getoption("setuponly", False):
        return None
    if "quorumlog_cluster" not in getattr(item, "fixturenames", ()):
        item.stash[_MARKER_ERROR] = "the test must use the fixture quorumlog_cluster"
        return None
    try:
        from quorumlog_cli.testing.search.pytest_runs import PytestRuns
        from quorumlog_cli.testing.search.search import Options

        options = Options(*marker.args, **marker.kwargs)
        runs = item.stash[_RUNS] = PytestRuns(item, options, item.stash.get(_TIMER, None))
    except Exception as error:  # raising here would abort the whole session, so the test's setup reports it
        item.stash[_MARKER_ERROR] = str(error)
        return None
    item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    try:
        reports = runs.search(item.config.stash.get(_CASE, None), nextitem)
    finally:
        del item.stash[_RUNS]
    for report in reports:
        item.ihook.pytest_runtest_logreport(report=report)
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
    return True


@pytest.hookimpl(tryfirst=True, optionalhook=True)
def pytest_timeout_set_timer(item: pytest.Item, settings: Any) -> bool | None:
    """Record the pytest-timeout limit. In a search case, `timeout_s` replaces a function-only limit."""
    if runs := item.stash.get(_RUNS, None):
        return True if settings.func_only and runs.has_time_limit else None
    if not settings.func_only:
        item.stash[_TIMER] = settings
    return None


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Apply --quorumlog-strict to `ClusterWarning`, unless a warning filter names that class.

    This way, a project that treats all warnings as errors fails on these only if it opts in.
    """
    named: list[Any] = [
        rule for rule in warnings.filters if getattr(rule[2], "__module__", "").startswith("quorumlog_cli.")
    ]
    action: Any = "error" if item.config.getoption("quorumlog_strict") else "default"
    warnings.filterwarnings(action, "quorumlog: ", UserWarning)
    for action, message, category, _, line in reversed(named):
        warnings.filterwarnings(action, getattr(message, "pattern", ""), category, lineno=line)


@pytest.hookimpl(specname="pytest_runtest_setup", trylast=True)
def pytest_reject_invalid_marker(item: pytest.Item) -> None:
    if error_text := item.stash.get(_MARKER_ERROR, ""):
        pytest.fail(f"quorumlog_everywhere: {error_text}", pytrace=False)


# An old-style wrapper, which pytest 7 also supports.
@pytest.hookimpl(specname="pytest_runtest_call", hookwrapper=True)
def pytest_inject_faults(item: pytest.Item) -> Generator[None, Any]:
    runs = item.stash.get(_RUNS, None)
    with runs.calling() if runs else nullcontext():
        yield


@pytest.hookimpl(trylast=True)
def pytest_runtest_call(item: pytest.Item) -> None:
    """Warn about faults that never fired. Runs only if the test function passed."""
    __tracebackhide__ = True
    for cluster in _clusters(item):
        cluster._warn_of_missed_faults()


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> Generator[None, Any]:
    """Add the faults and logs of each cluster fixture to the report of a failed test."""
    report = (yield).get_result()
    if runs := item.stash.get(_RUNS, None):
        runs.note(call)
    for cluster in _clusters(item) if call.excinfo or report.failed else ():
        cluster._losses.clear()  # the test may have exited before sending the targeted requests
        if report.failed:
            report.sections.append(("quorumlog cluster", cluster.report()))


def pytest_terminal_summary(terminalreporter: Any) -> None:
    """Report how many cases each search ran, and which it skipped."""
    reports = [report for group in terminalreporter.stats.values() for report in group]
    if searches := [report for report in reports if getattr(report, "quorumlog_search", None)]:
        terminalreporter.section("quorumlog fault search")
        for report in sorted(searches, key=lambda report: report.nodeid):
            terminalreporter.line(report.nodeid)
            for line in report.quorumlog_search:
                terminalreporter.line(f"  {line}")


def _clusters(item: pytest.Item) -> set[LocalCluster]:
    """Return the clusters among a test's fixtures."""
    cls = getattr(sys.modules.get("quorumlog_cli.testing"), "LocalCluster", ())
    return {value for value in (getattr(item, "funcargs", None) or {}).values() if isinstance(value, cls)}
