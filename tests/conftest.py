"""Settings for all tests: hypothesis, skipped tests, shards, samples, and shared servers."""

from __future__ import annotations

import gc
import os
import random
import signal
import sys
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import hypothesis
import pytest
from hypothesis import strategies

from tests.scheduling import COMPUTING_SHARDS, part_of, shard_of
from tests.support.ports import releasing_blocks

if TYPE_CHECKING:
    from tests.support.servers import Process

# No deadline, because a busy machine is not a bug. Every run uses the same examples, so that it can be
# repeated. Only `--hypothesis-profile explore` draws new ones.
hypothesis.settings.register_profile(
    "quorumlog",
    max_examples=15,
    deadline=None,
    derandomize=True,
    print_blob=True,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
)
hypothesis.settings.load_profile("quorumlog")
hypothesis.settings.register_profile("thorough", max_examples=200)  # for the slow suites
hypothesis.settings.register_profile("explore", max_examples=1000, derandomize=False)

# Tests start hundreds of processes. Without bytecode, each would compile all modules again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
# As after `activate`. Otherwise the hints of commands would depend on how pytest was started.
os.environ["PATH"] = os.pathsep.join([os.path.dirname(sys.executable), *os.get_exec_path()])
# They would configure the members that tests start.
for _name in [name for name in os.environ if name.startswith("ETCD_")]:
    del os.environ[_name]
sys.dont_write_bytecode = False

# Commands that a shell starts in the background ignore Ctrl-C, and so do their child processes.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", choices=("basic", "rest"), help="run only the basic tests, or only the others")
    parser.addoption("--shard", type=int, help="run only this shard of the test files")
    parser.addoption("--totals", type=Path, help="append the counts of passed, failed and skipped tests here")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("shard") in COMPUTING_SHARDS:
        os.nice(10)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Also ignore a folder without a wanted file, since its conftest.py may take long to import."""
    part, shard = config.getoption("part"), config.getoption("shard")
    files = [collection_path] if collection_path.match("test_*.py") else [*collection_path.rglob("test_*.py")]
    paths = [file.relative_to(config.rootpath).as_posix() for file in files]
    is_wanted = any(part in (None, part_of(path)) and shard in (None, shard_of(path)) for path in paths)
    return True if paths and not is_wanted else None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark all but a few cases of each `sampled` test as slow. Every run chooses the same ones."""
    quick_cases = defaultdict(list)
    for item in items:
        if (marker := item.get_closest_marker("sampled")) and not item.get_closest_marker("slow"):
            quick_cases[item.nodeid.partition("[")[0], marker.kwargs["cases"]].append(item)
    for (test, count), cases in quick_cases.items():
        random.Random(test).shuffle(cases)
        for case in cases[count:]:
            case.add_marker(pytest.mark.slow)


class ModuleOfTests(pytest.Module):
    """A test file that is skipped if it imports the compiled part of ngrpc, and that was not built."""

    def collect(self) -> Iterable[pytest.Item | pytest.Collector]:
        try:
            return super().collect()
        except self.CollectError as error:
            if isinstance(error.__cause__, ImportError) and "_http2" in str(error.__cause__):
                pytest.importorskip("ngrpc._http2", reason=f"{self.nodeid} needs the compiled modules")
            raise


def pytest_pycollect_makemodule(module_path: Path, parent: pytest.Collector) -> pytest.Module:
    return ModuleOfTests.from_parent(parent, path=module_path)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Record this process's counts, so that tests/run can add up those of all shards."""
    if (totals := config.getoption("totals")) and not hasattr(config, "workerinput"):
        passed, failed, errors, skipped = (
            len(terminalreporter.stats.get(outcome, ()))
            for outcome in ("passed", "failed", "error", "skipped")
        )
        with totals.open("a") as file:
            file.write(f"{passed} {failed + errors} {skipped}\n")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Thousands of tests stay in memory until the end, so the garbage collector need not check them."""
    gc.disable()
    result = yield
    # Hypothesis' first run looks for references to its random generator, and overlooks frozen objects.
    hypothesis.given(strategies.none())(lambda _: None)()
    gc.collect()
    gc.freeze()
    gc.set_threshold(10_000)  # as in a member
    gc.enable()
    return result


@pytest.fixture(scope="module", autouse=True)
def frozen_survivors() -> Iterator[None]:
    """Exempt what outlives a module from later collections. Many tests collect garbage to find leaks, which
    would take half a second each by the middle of a run."""
    yield
    gc.collect()
    gc.freeze()


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    """With CI=true, a skipped test is a failure, because nobody would notice that it never runs.

    Only the main process reports. The workers of pytest-xdist have no terminal.
    """
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if os.environ.get("CI") != "true" or reporter is None or hasattr(session.config, "workerinput"):
        return
    skipped = len(reporter.stats.get("skipped", ()))
    if skipped and exitstatus == pytest.ExitCode.OK:
        reporter.write_line("")
        reporter.write_line(f"CI=true: {skipped} skipped, listed below; a skip is a failure here.", red=True)
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


@pytest.fixture(autouse=True)
def seeded_jitter(request: pytest.FixtureRequest) -> None:
    """Backoffs take their jitter from `random`. Unseeded, a test on virtual time would not be repeatable."""
    random.seed(request.node.nodeid)


@pytest.fixture(scope="session", autouse=True)
def port_blocks_of_the_session() -> Iterator[None]:
    with releasing_blocks():
        yield


@pytest.fixture(autouse=True)
def port_blocks_of_the_test() -> Iterator[None]:
    with releasing_blocks():
        yield


@pytest.fixture(scope="session")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The endpoint of a running etcd. Tests share it, and each uses its own keys: see `key`."""
    from tests.support.etcd import running_etcd  # most tests need none of what this imports

    with running_etcd(tmp_path_factory.mktemp("etcd")) as member:
        yield member.endpoint


@pytest.fixture(scope="session")
def servers() -> Iterator[Callable[[type[Process]], Process]]:
    """The databases and brokers, which tests share. Each starts when the first test needs it."""
    running: dict[type[Process], Process] = {}

    def get(kind: type[Process]) -> Process:
        if kind.program is None:
            pytest.skip(f"{kind.__name__} is not installed: see tests/install-servers")
        if kind not in running:
            running[kind] = kind()
        return running[kind]

    yield get
    for server in running.values():
        server.stop()


@pytest.fixture
def key(request: pytest.FixtureRequest) -> str:
    """A key prefix that no other test uses."""
    return f"{request.node.name}/"
