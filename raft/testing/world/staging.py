"""Lets a simulated node write its log as a Linux server does, through `LogStore.stage` and `finish`."""

from __future__ import annotations

from raft.runtime.native_worker import StagingWorker
from raft.runtime.worker import Worker
from raft.storage.disk import FileWrite


class VirtualStagingWorker(StagingWorker):
    """In place of the compiled thread, a job of a simulated worker makes the system calls."""

    def __init__(self, jobs: Worker) -> None:
        super().__init__(jobs, self._submit_write)

    def _submit_write(self, writes: list[FileWrite]) -> None:
        def write_and_sync() -> None:
            for file, data, offset in writes:
                file.write_at(data, offset)
            file.sync_data()

        def done(_: None, error: BaseException | None) -> None:
            def sync_s() -> float:
                if error is not None:
                    raise error
                return 0.0

            self._end_write(sync_s)

        self._jobs.submit(write_and_sync, done)
