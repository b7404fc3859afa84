"""A pytest plugin that selects the tests of suites, records outcomes, and leaves out what has passed."""

from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest

from tests.suites.results import Results
from tests.suites.table import owner_of, suite_of, suites_in


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--suites", type=str.split, help="run only the tests of these suites")
    parser.addoption("--results", type=Path, help="record outcomes here, and leave out what has passed")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    suites = config.getoption("suites")
    if not suites or not collection_path.match("test_*.py"):
        return None
    return suites_in(collection_path.relative_to(config.rootpath).as_posix()).isdisjoint(suites) or None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if suites := config.getoption("suites"):
        items[:] = [
            item
            for item in items
            if (suite_of if item.get_closest_marker("slow") else owner_of)(item.nodeid) in suites
        ]


def pytest_configure(config: pytest.Config) -> None:
    if not config.getoption("results"):
        return
    if hasattr(config, "workerinput"):
        passed = config.workerinput["passed"]
    else:
        results = Results(config.getoption("results"))
        passed = {test for test, outcome in results.outcomes() if outcome == "passed"}
        config.pluginmanager.register(Recorder(results))
    config.pluginmanager.register(Deselector(passed))


class Deselector:
    def __init__(self, passed: set[str]) -> None:
        self._passed = passed

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node: Any) -> None:
        """All workers of pytest-xdist must collect the same tests, also one that replaces a crashed one."""
        node.workerinput["passed"] = self._passed

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in self._passed])
        items[:] = [item for item in items if item.nodeid not in self._passed]


class Recorder:
    """Records each test as it ends, so that a run which is killed keeps its progress."""

    def __init__(self, results: Results) -> None:
        self._results = results
        self._reports: defaultdict[str, list[pytest.TestReport]] = defaultdict(list)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._reports[report.nodeid].append(report)
        if report.when in ("setup", "call"):  # the last report is of the teardown, or of a worker's crash
            return
        reports = self._reports.pop(report.nodeid)
        outcome = min((each.outcome for each in reports), key=["failed", "skipped", "passed"].index)
        self._results.add_test(report.nodeid, outcome, sum(each.duration for each in reports))
