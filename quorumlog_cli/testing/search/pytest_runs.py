"""Repeats a test within pytest, with new function-scoped fixtures each time, and reports it once.

pytest has no public interface for that. Like pytest-rerunfailures, this uses its `runtestprotocol`.
"""

import os
import queue
import shlex
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, cast

import pytest
from _pytest.runner import runtestprotocol

from kvstore.checking.describe import shown
from kvstore.client import Client, LockTimeout
from quorumlog_cli.cluster.node import ClusterError
from quorumlog_cli.testing.cluster import LocalCluster
from quorumlog_cli.testing.search.cases import Case
from quorumlog_cli.testing.search.injector import Injector
from quorumlog_cli.testing.search.search import Options, Run, Search
from quorumlog_cli.testing.warnings import FaultNotInjected

type Reports = list[pytest.TestReport]

INTERRUPT_INTERVAL_S: Final = 2.0
"""The interval between interrupts: a test may block again while unwinding, as in a thread pool's `with`."""
_INTERRUPT: Final = signal.SIGVTALRM
"""The interrupt signal. SIGALRM is taken by pytest-timeout."""

_HINT: Final = (
    "If the test's own setup or check hit the fault, put it in a fixture or in "
    "`with quorumlog_cluster.without_faults():`. If the application may raise this error, catch it, and "
    "assert what must hold even then."
)
_TIMEOUTS: Final = (TimeoutError, LockTimeout, queue.Empty, subprocess.TimeoutExpired)
_TIMEOUT_HINT: Final = (
    "A wait timed out, possibly due to a deadlock. Check the timeline for a lock that was never released, "
    "an event that never came, or a request that was not retried at another node."
)
_STALL_HINT: Final = (
    "`with without_faults()` blocked the test's event loop for {:.1f} s, which may have contributed. "
    "Use `async with`."
)
_NOT_REPEATABLE: Final = (
    "The test passed at first, but fails without a fault when it is repeated. Keep its state in "
    "function-scoped fixtures. If it depends on revision numbers, pass share_nodes=False to the marker."
)


class SharedCluster:
    """The cluster that all runs of a test share. It is reset between runs, or replaced if that fails."""

    store: Client
    """The search's own client, which runs on the cluster's event loop and bypasses the client links."""

    def __init__(self, user: str, password: str) -> None:
        self._user, self._password = user, password
        self._cluster: LocalCluster | None = None
        self._stack = ExitStack()

    def take(self, start: Callable[[], AbstractContextManager[LocalCluster]]) -> LocalCluster:
        """Return a cluster with an empty store and no faults. Call `start` if a new one is needed.

        The first node is made leader, so that a case always runs against the same leader.
        """
        if self._cluster is not None:
            try:
                self._cluster._reset()
            except ClusterError:
                self.close()
        if self._cluster is None:
            self._cluster = cluster = self._stack.enter_context(start())
            endpoints = [node.direct.endpoint for node in cluster.nodes]
            store = Client(endpoints, user=self._user, password=self._password)
            self.store = cluster._run(cluster._resources.enter_async_context(store))
        self._cluster.move_leader(self._cluster.nodes[0])
        return self._cluster

    def close(self) -> None:
        self._cluster = None
        self._stack.close()


@dataclass
class _RunState:
    case: Case | None = None
    stalls_s: Sequence[float] = ()
    injector: Injector | None = None
    timeline: Sequence[str] = ()
    error: BaseException | None = None
    has_timed_out: bool = False


class PytestRuns:
    """The runs of one test. The plugin calls `cluster`, `calling` and `note` during each."""

    def __init__(self, item: pytest.Item, options: Options, timer: Any) -> None:
        """Prepare the runs. `timer` is pytest-timeout's settings if its timeout also covers fixtures."""
        self._timer = timer
        self._item = item
        self._options = options
        self._nodes = SharedCluster(options.user, options.password)
        self._is_first = True
        self._current = _RunState()

    @property
    def has_time_limit(self) -> bool:
        """Whether `timeout_s` applies to the run in progress."""
        return not self._is_first or self._current.case is not None

    def search(self, only: Case | None, nextitem: pytest.Item | None) -> Reports:
        """Perform all runs, and combine their results into one setup, call and teardown report."""
        start_s = time.monotonic()
        search = Search(self._options, self._run)
        keep_going = self._item.config.getoption("quorumlog_keep_going")
        with closing(self._nodes):
            run = search.everywhere(keep_going=keep_going) if only is None else search.only(only)
        reports, lines = run.report, search.summary(verbose=self._item.config.getoption("verbose") > 0)
        if search.allows(run):
            reports[1] = self._report("call", lambda: None)
        if run.error is None or search.allows(run):
            if coverage_warning := search.coverage_warning():
                reports[1] = self._warn(coverage_warning) or reports[1]
        elif search.failures or search.unrepeatable:
            lines[:0] = self._explain(run, search)
        else:
            lines = []
        main = next((report for report in reports if not report.passed), None) or reports[1]
        main.duration = time.monotonic() - start_s
        vars(main)["quorumlog_search"] = lines  # xdist forwards a report's attributes
        if not (teardown := self._tear_down_wider_fixtures(nextitem)).passed:
            reports[-1] = teardown
        return reports

    def cluster(self, start: Callable[[], AbstractContextManager[LocalCluster]]) -> LocalCluster:
        cluster, current = self._nodes.take(start), self._current
        current.injector = Injector(cluster, self._nodes.store, current.case, self._options, current.stalls_s)
        cluster._interceptor = current.injector
        return cluster

    @contextmanager
    def calling(self) -> Iterator[None]:
        """Enable fault injection and the time limit while the test function runs."""
        injector = self._current.injector
        if injector is None:
            pytest.fail(
                "quorumlog_everywhere needs the plugin's own quorumlog_cluster fixture", pytrace=False
            )
        injector.is_armed = True
        try:
            with self._time_limit() if self.has_time_limit else nullcontext():
                yield
        finally:
            injector.cluster._run(injector.end())

    def note(self, call: pytest.CallInfo[None]) -> None:
        """Record the outcome of the setup, the call or the teardown."""
        if self._current.error is None and call.excinfo is not None:
            self._record_failure(call.excinfo.value)

    def _record_failure(self, error: BaseException) -> None:
        current = self._current
        current.error = error
        if current.injector is not None and current.injector.injected_at is not None:
            current.timeline = current.injector.cluster._run(current.injector.timeline())

    def _run(self, case: Case | None, stalls_s: Sequence[float]) -> Run[Reports]:
        item = self._item
        self._current = current = _RunState(case, stalls_s)
        item._report_sections.clear()
        if not self._is_first and isinstance(item.parent, pytest.Class):  # a method gets a new instance
            vars(item).pop("_instance", None)  # older versions of pytest keep it only in the bound method
            vars(item)["_obj"] = None
        # The time that a fault takes must not count against the limit of pytest-timeout.
        with restarted_timer(item, self._timer, self._options.timeout_s if self.has_time_limit else 0):
            # With its parent as the next item, only the test's own fixtures are torn down.
            reports = runtestprotocol(item, log=False, nextitem=cast(pytest.Item, item.parent))
        self._is_first = False
        for report in reports:  # a plugin for soft assertions fails a test without an exception
            if current.error is None and report.failed and not report.longreprtext.startswith("[XPASS"):
                self._record_failure(AssertionError(report.longreprtext))
        injector = current.injector
        if injector is None:
            return Run(reports, case, (), None, current.error, 0)
        if injector.has_lasting_effects or current.has_timed_out or not self._options.share_nodes:
            self._nodes.close()
        proxies = set(injector.cluster._participant_links.proxies.values())
        return Run(
            reports,
            case,
            injector.events.recorded,
            injector.injected_at,
            current.error,
            size=len(injector.cluster.nodes),
            has_timed_out=current.has_timed_out,
            timeline=current.timeline,
            hidden=injector.events.hidden,
            stalls_s=injector.stalls_s,
            skip_reason=injector.fault.skip_reason if injector.fault else injector.skip_reason,
            remark=injector.fault.remark if injector.fault else None,
            delay_s=injector.fault.delay_s if injector.fault else 0,
            zones=injector.cluster._zones or (),
            has_transactions=injector.transactions.has_any or bool(proxies),
            unproxied_services=injector.transactions.services - proxies,
            plain_requests=injector.plain_requests,
        )

    @contextmanager
    def _time_limit(self) -> Iterator[None]:
        """Fail a test that is still running after `timeout_s`. Only the main thread can be interrupted."""
        if threading.current_thread() is not threading.main_thread():
            yield
            return
        has_ended, limit_s = threading.Event(), self._options.timeout_s

        def interrupt(*_: object) -> None:
            __tracebackhide__ = True
            if not has_ended.is_set():
                self._current.has_timed_out = True
                pytest.fail(f"the test did not finish within timeout_s={limit_s:g}")

        def watch(main: int) -> None:
            wait_s = min(limit_s, threading.TIMEOUT_MAX)
            while not has_ended.wait(wait_s):
                signal.pthread_kill(main, _INTERRUPT)
                wait_s = INTERRUPT_INTERVAL_S

        previous = signal.signal(_INTERRUPT, interrupt)
        watcher = threading.Thread(target=watch, args=[threading.get_ident()], daemon=True)
        watcher.start()
        try:
            yield
        finally:
            has_ended.set()
            watcher.join()
            signal.signal(_INTERRUPT, previous)

    def _explain(self, run: Run[Reports], search: Search[Reports]) -> Sequence[str]:
        """Add each failed case and its timeline to the report of `run`. Return the lines for the summary."""
        item = self._item
        path = os.path.relpath(item.path, item.config.invocation_params.dir)
        lines: list[str] = []
        details: list[str] = []
        for failed in search.failures:
            assert failed.case is not None and failed.injected_at is not None
            option = f"--quorumlog-case={failed.case}"
            fault = f"{failed.case.fault} at {failed.injected_at.request}"
            lines.append(f"{fault}: {_error_text(failed)}. To run only this case: {option}")
            command = shlex.join(["pytest", f"{path}::{item.nodeid.partition('::')[2]}", option])
            details += [lines[-1], "", *failed.timeline, "", command, ""]
        notes = list(dict.fromkeys(filter(None, map(_hint, search.failures))))
        if stall_s := max((sum(failed.stalls_s) for failed in search.failures), default=0):
            notes.append(_STALL_HINT.format(stall_s))
        if search.unrepeatable:
            notes += [f"without a fault: {_error_text(search.unrepeatable)}", _NOT_REPEATABLE]
        lines += notes
        failure: Any = next((report.longrepr for report in run.report if report.failed), None)
        if hasattr(failure, "addsection"):
            failure.addsection("quorumlog fault search", "\n".join([*details, *notes]).rstrip())
            if failure.reprcrash is not None:
                failure.reprcrash.message = lines[0]
        return lines

    def _tear_down_wider_fixtures(self, nextitem: pytest.Item | None) -> pytest.TestReport:
        """Tear down the fixtures with class, module or session scope, which were kept between the runs."""
        item = self._item
        capture: Any = item.config.pluginmanager.getplugin("capturemanager")
        capturing = capture.item_capture("teardown", item) if capture else nullcontext()
        with restarted_timer(item, self._timer), capturing:
            return self._report("teardown", partial(item.session._setupstate.teardown_exact, nextitem))

    def _warn(self, text: str) -> pytest.TestReport | None:
        """Issue a warning. Return a failure report if warnings are treated as errors."""
        path, line, _ = self._item.reportinfo()
        try:
            FaultNotInjected(text).warn_at(str(path), (line or 0) + 1)
        except FaultNotInjected as error:
            return self._report("call", partial(pytest.fail, str(error), pytrace=False))
        return None

    def _report(self, when: Any, action: Callable[[], None]) -> pytest.TestReport:
        call = pytest.CallInfo.from_call(action, when, reraise=(pytest.exit.Exception, KeyboardInterrupt))
        return pytest.TestReport.from_item_and_call(self._item, call)


def _hint(run: Run[Reports]) -> str | None:
    if run.has_timed_out or isinstance(run.error, _TIMEOUTS):
        return _TIMEOUT_HINT
    return None if _is_assertion(run) else _HINT


def _is_assertion(run: Run[Reports]) -> bool:
    return isinstance(run.error, AssertionError | pytest.fail.Exception)


def _error_text(run: Run[Reports]) -> str:
    name = "" if _is_assertion(run) else f"{type(run.error).__name__}: "
    return shown(name + str(run.error).partition("\n")[0])


@contextmanager
def restarted_timer(item: pytest.Item, settings: Any, extra_s: float = 0) -> Iterator[None]:
    """Restart pytest-timeout's timer, so that its limit applies to each run and not to the whole search.

    The block gets the test's limit plus `extra_s`. `settings` are pytest-timeout's, or None.
    """
    if settings is None:
        yield
        return
    hooks = item.config.hook
    hooks.pytest_timeout_cancel_timer(item=item)
    if settings.timeout + extra_s < threading.TIMEOUT_MAX:
        hooks.pytest_timeout_set_timer(
            item=item, settings=settings._replace(timeout=settings.timeout + extra_s)
        )
    try:
        yield
    finally:
        hooks.pytest_timeout_cancel_timer(item=item)
