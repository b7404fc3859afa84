"""The process of `quorumlog serve`: signals, exits, the watchdog and the garbage collector.

A second signal exits immediately, which is no worse than a crash. Shutdown does not wait for a hung disk:
clients get their responses where possible, the reason is reported, and the process exits.
"""

import asyncio
import faulthandler
import gc
import logging
import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import Final

from kvstore.errors import ApiError
from kvstore.storage.errors import StateError
from kvstore.store import Store
from quorumlog._standard_error import DRAIN_S_MAX, finish_standard_error
from quorumlog_server.log_lines import MEMBER_NAMES
from quorumlog_server.member.member import Member
from quorumlog_server.member.run import Host
from quorumlog_server.monitoring.monitor import Monitor
from quorumlog_server.settings.flags import ServeConfig
from raft import DataDirectory, Node

logger = logging.getLogger("quorumlog.serve")

EXIT_FATAL: Final = 1

LAST_MESSAGE_S_MAX: Final = DRAIN_S_MAX + 1.0
"""The timeout for the last message of a member whose event loop hangs."""

EXIT_TIMEOUT_S: Final = 15.0
"""The deadline for the process to exit, even if something hangs."""

POLL_INTERVAL_S: Final = 1.0


class LoopWatchdog:
    """A thread that watches the event loop. Call `start` on the loop.

    The node detects a hung log disk itself, on the event loop (raft.runtime.log_stalls). But the loop's
    thread also reads and writes LevelDB, and reads old log entries. If such a call blocks, this member
    neither leads nor follows, and ignores signals. Its heartbeats stop, so the others elect a new leader.
    This thread detects that the loop is making no progress, and terminates the process.

    The thread counts its own wake-ups rather than seconds, as the node counts ticks, so a pause of the whole
    process does not count. Neither does time that the loop spends waiting for a CPU: on an overloaded
    machine, a one-second startup can take a minute, while this thread is barely delayed.
    """

    def __init__(
        self, limit_s: float, on_stall: Callable[[float], None], *, interval_s: float = POLL_INTERVAL_S
    ) -> None:
        """Create a watchdog that calls `on_stall` once if the loop makes no progress for `limit_s`."""
        self._limit_s = limit_s
        self._on_stall = on_stall
        self._interval_s = interval_s
        self._ticks = 0
        self._loop_thread = 0
        self._stopped = threading.Event()

    def start(self) -> None:
        self._loop_thread = threading.get_native_id()
        self._tick(asyncio.get_running_loop())
        threading.Thread(target=self._run, name="quorumlog loop watch", daemon=True).start()

    def stop(self) -> None:
        self._stopped.set()

    def _tick(self, loop: asyncio.AbstractEventLoop) -> None:
        self._ticks += 1
        if not self._stopped.is_set():
            loop.call_later(self._interval_s / 2, self._tick, loop)

    def _run(self) -> None:
        last_ticks, stalled_s, queued_before_s = -1, 0.0, 0.0
        while not self._stopped.wait(self._interval_s):
            queued_s = queued_for_cpu_s(self._loop_thread)
            if self._ticks != last_ticks:
                last_ticks, stalled_s, queued_before_s = self._ticks, 0.0, queued_s
                continue
            stalled_s += self._interval_s
            if stalled_s - (queued_s - queued_before_s) >= self._limit_s:
                self._on_stall(stalled_s)
                return


def queued_for_cpu_s(thread: int) -> float:
    """Return how long a thread of this process has waited for a CPU, or 0 if the kernel does not track it."""
    try:
        with open(f"/proc/self/task/{thread}/schedstat", encoding="ascii") as counters:
            return int(counters.read().split()[1]) / 1e9
    except OSError, IndexError, ValueError:
        return 0.0


class MemberProcess(Host):
    """A process that exits with its member, by force if necessary."""

    def __init__(self, config: ServeConfig, report_error: Callable[[str], None]) -> None:
        """Create the process. A forced exit raises no exception, so its reason goes to `report_error`."""
        self._config = config
        self._report_error = report_error
        self._member = Member(config, _host=self)
        self._is_signalled = False
        self._name_refresh: asyncio.TimerHandle | None = None
        _null_device()  # shutdown needs it, and descriptors may have run out by then

    async def run(self) -> None:
        """Serve until a signal. Raises the same errors as `Member.run`."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._on_signal, number)
        await self._member.run()

    @contextmanager
    def watching_loop(self) -> Iterator[None]:
        limit_s = max(self._config.log_stall_exit_s, 3 * self._config.election_timeout_ms / 1000)
        watchdog = LoopWatchdog(limit_s, self._exit_on_stall)
        watchdog.start()
        try:
            yield
        finally:
            watchdog.stop()

    def on_opened(self, directory: DataDirectory) -> None:
        MEMBER_NAMES.update({member_id: member.name for member_id, member in directory.members.items()})
        MEMBER_NAMES[directory.identity.node_id] = self._config.name

    def on_started(self, node: Node, monitor: Monitor) -> None:
        self._refresh_names(monitor.context.store)

    def _refresh_names(self, store: Store) -> None:
        """Learn the names of members that join later. Any thread may log, but only this one may read."""
        with suppress(ApiError, StateError):  # the state is lost or damaged, which the member reports
            MEMBER_NAMES.update({i: each.name for i, each in store.published_members().items() if each.name})
        self._name_refresh = asyncio.get_running_loop().call_later(
            POLL_INTERVAL_S, self._refresh_names, store
        )

    def on_ready(self) -> None:
        # Everything that exists now lives as long as the process, so the garbage collector can skip it.
        gc.collect()
        gc.freeze()
        # New objects are rarely in cycles; with Python's threshold of 700, sagas take 8 % more CPU time.
        gc.set_threshold(10_000)

    def on_stopping(self) -> None:
        if self._name_refresh is not None:
            self._name_refresh.cancel()
        _force_exit_after(EXIT_TIMEOUT_S)

    def on_restart_pending(self) -> None:
        gc.unfreeze()
        if not self._is_signalled:
            faulthandler.cancel_dump_traceback_later()

    def abort(self, error: BaseException | None) -> None:
        if error is not None:
            self._report_error(str(error))
        _exit_now(EXIT_FATAL)

    def _on_signal(self, number: int) -> None:
        name = signal.Signals(number).name
        if self._is_signalled:
            logger.warning("%s again: exiting immediately", name)
            _exit_now(EXIT_FATAL)
        logger.info("%s: stopping", name)
        self._is_signalled = True
        _force_exit_after(EXIT_TIMEOUT_S)
        self._member.stop()

    def _exit_on_stall(self, hung_s: float) -> None:
        """Exit because the event loop hangs. Called in the watchdog's thread.

        The loop may hold any lock, including the log output's. The error message then blocks, but the exit
        does not.
        """
        _force_exit_after(LAST_MESSAGE_S_MAX)
        self._report_error(
            f"the event loop of the member in {self._config.data_dir} has been blocked for {hung_s:.3g} s: "
            "the disk is probably hung. Acknowledged writes are on disk; writes that were not answered "
            "may or may not have been applied. What to do: repair the disk, then start the member again",
        )
        _exit_now(EXIT_FATAL)


def _force_exit_after(after_s: float) -> None:
    """Exit with EXIT_FATAL after `after_s`, regardless of what the process is doing.

    Closing LevelDB waits for its background thread, and no Python code can run meanwhile. If the disk hangs,
    neither the event loop nor another thread could exit the process. faulthandler's timer runs outside
    Python.
    """
    faulthandler.dump_traceback_later(after_s, exit=True, file=_null_device())


@cache
def _null_device() -> int:
    """Return a descriptor that discards output, and stays open until the process exits."""
    return os.open(os.devnull, os.O_WRONLY)


def _exit_now(status: int) -> None:
    """Exit without cleaning up, like a crash. Acknowledged writes are on disk."""
    finish_standard_error()
    os._exit(status)
