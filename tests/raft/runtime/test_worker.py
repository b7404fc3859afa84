"""The thread for blocking work."""

import asyncio
from typing import Any

from raft.runtime.worker import ThreadWorker


async def test_a_worker_runs_in_order_reports_on_the_loop_and_ends_after_the_last_job() -> None:
    worker = ThreadWorker("test")
    reports: list[tuple[Any, type[BaseException] | None]] = []

    def report(result: Any, error: BaseException | None) -> None:
        asyncio.get_running_loop()  # raises if this were the worker's thread
        reports.append((result, type(error) if error is not None else None))

    for number in range(20):
        worker.submit(lambda number=number: number, report)  # type: ignore[misc]
    worker.submit(lambda: 1 // 0, report)
    await worker.stop()
    assert reports == [*((number, None) for number in range(20)), (None, ZeroDivisionError)]
