"""Keeps an archive up to date with a cluster.

One task polls the cluster for new log entries. A second task downloads bases (snapshots of the state) and
deletes expired files. Polling continues during a download, so the commands that follow a base are archived
however long the download takes.

If the endpoints start serving a cluster restored from the archived one, a new archive is started in the same
directory. Any other cluster is rejected, so an empty cluster never displaces the archive.
"""

import asyncio
import logging
import math
import time
from collections.abc import Callable
from contextlib import aclosing, suppress
from functools import partial
from typing import Final

from kvstore.client import Client, ClientError, RequestRefused, Unavailable
from kvstore.client.connection import ARCHIVE_BASE, ARCHIVE_LOG, REQUIRE_LEADER, Connection, Deadline
from kvstore.pb.archive_pb2 import (
    ArchiveBaseRequest,
    ArchiveHeader,
    ArchiveLogRequest,
    ArchiveLogResponse,
    ArchiveOrigin,
)
from kvstore.snapshots.progress import OnProgress
from quorumlog_server.archive import files
from quorumlog_server.archive.catalog import archives_in, difference, is_successor
from quorumlog_server.archive.files import ArchiveRefused, File, intact_header
from quorumlog_server.archive.survey import MOMENT_AGE_MS_MAX, NEWEST, survey_for
from quorumlog_server.archive.writer import Writer, delete_before, locked
from quorumlog_server.files.part_file import PartFile
from raft import sync_file

logger = logging.getLogger(__name__)

POLL_S: Final = 0.1
HEDGE_S: Final = 0.5
"""The time without a response after which the request is also sent to the next member."""
TRANSFER_S: Final = 30.0
"""How long a large response may take, unless the client's timeout is longer."""
IDLE_RECORD_S: Final = 1.0
"""How often the archive records that nothing has changed."""
RETRY_S: Final = 0.5
BASE_RETRY_S_MAX: Final = 600.0
"""The cap on the backoff after a failed base. Each attempt makes a member scan its whole state."""
UNSYNCED_BYTES_MAX: Final = 8 * 1024 * 1024
"""A base is synced in steps of this size, so that a log sync never waits behind much unsynced data."""

_UNSUPPORTED: Final = "continuous backup requires quorumlog, but none of the endpoints is a quorumlog member"


class _LogCompacted(Exception):
    """No reachable member has the next entry."""


class _OtherCluster(Exception):
    """The reachable members belong to a different cluster than the archive. The message says why."""

    def __init__(self, reason: str, origin: ArchiveOrigin) -> None:
        super().__init__(reason)
        self.origin = origin


class Archiver:
    """Continuously copies a cluster's log and periodic bases into an archive directory."""

    def __init__(self, client: Client, directory: str, *, base_interval_s: float, retention_s: float) -> None:
        self._client = client
        self._directory = directory
        self._base_interval_s = base_interval_s
        self._retention_s = retention_s
        self._writer = Writer(directory, base_interval_s)
        self._is_cluster_confirmed = False
        """Whether a member has confirmed that the archive belongs to its cluster."""
        self._may_delete = asyncio.Event()
        """Set once expired files may be deleted: when the cluster is confirmed, or after a disk error. An
        archiver that was pointed at the wrong cluster thus deletes nothing."""
        self._is_up_to_date = False
        """Whether the archive has stored the last response, and that response reached the end of the log."""
        self._base: File | None = None
        self._base_taken_s = time.monotonic()
        """The monotonic time at which the newest base was taken, or an upper bound on it."""
        self._first_segment_after_gap = 0
        """The number of the first segment after the last gap in the log. Older bases cannot be replayed past
        the gap."""
        self._was_fast = False
        """Whether the last fetch completed within HEDGE_S."""
        self._last_error = ""
        """The last reported reason that the log is not being archived."""

    async def run(self) -> None:
        """Archive until cancelled. Raises ArchiveRefused, RequestRefused, and OSError if the directory cannot
        be locked. Everything else is reported and retried."""
        with locked(self._directory):
            tasks = [asyncio.create_task(self._follow_log()), asyncio.create_task(self._maintain_bases())]
            try:
                await next(asyncio.as_completed(tasks))
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks)
                with suppress(OSError):  # if this fails, the next start finishes the segment
                    self._writer.finish_segment()

    # -- the log --------------------------------------------------------------------------------------------

    async def _follow_log(self) -> None:
        needs_recovery = True
        while True:
            try:
                if needs_recovery:
                    self._writer.recover()
                    needs_recovery = False
                self._writer.finish_segment_if_due()  # even if polls fail, so that copies get the last writes
                try:
                    await self._poll()
                except _OtherCluster as other:
                    await self._handle_other_cluster(other)
            except OSError as error:
                needs_recovery = True
                self._may_delete.set()
                self._report(f"cannot write to {self._directory}: {error.strerror or error}")
            except Unavailable as error:
                self._report(str(error))
            await asyncio.sleep(RETRY_S)

    async def _handle_other_cluster(self, other: _OtherCluster) -> None:
        """Start a new archive for a restored cluster. For any other cluster, raise ArchiveRefused at startup,
        and otherwise wait, since members that lost their disks may be restored soon."""
        origin = other.origin
        if is_successor(origin, archives_in(self._directory)):
            self._writer.begin_archive(origin)
            logger.info(
                "cluster %x was restored from %x: starting a new archive, and keeping the old one until its "
                "retention period ends",
                origin.cluster_id,
                origin.parent_cluster_id,
            )
            return
        problem = (
            f"{self._directory} is the archive of another cluster: {other}. Restore the cluster from it, or "
            "use a new directory for this cluster"
        )
        await self._announce_refusal()
        if not self._is_cluster_confirmed:
            raise ArchiveRefused(problem)
        self._report(problem)

    async def _announce_refusal(self) -> None:
        """Tell a member that its cluster is not archived, for `quorumlog doctor`."""

        async def announce(connection: Connection, deadline: Deadline) -> ArchiveLogResponse:
            return await connection.call(
                ARCHIVE_LOG, ArchiveLogRequest(refuses=True), deadline, REQUIRE_LEADER
            )

        with suppress(ClientError):
            await self._client._calls.hedged_read(announce, None, HEDGE_S)

    def _report(self, problem: str) -> None:
        if problem != self._last_error:
            logger.warning("%s. Nothing is archived until a retry succeeds", problem)
        self._last_error = problem

    async def _poll(self) -> None:
        """Archive the log until something fails."""
        writer, written_s, self._is_up_to_date = self._writer, -math.inf, False
        with suppress(_LogCompacted):
            await self._check_last_command()
        self._was_fast = False  # the next commands may be large, and may have caused this retry
        labels = None
        while True:
            requested_ms = _now_ms()
            response, after = await self._fetch_next()
            self._is_cluster_confirmed = True
            self._may_delete.set()
            record = response.record
            record.time_ms = _now_ms()
            if record.time_ms - requested_ms > MOMENT_AGE_MS_MAX:
                record.revision = 0  # a late response may be stale, so it is not a restore point
            if record.index != writer.index or time.monotonic() - written_s >= IDLE_RECORD_S:
                if after != writer.index:
                    self._begin_after_gap()
                if record.labels == labels:
                    record.ClearField("labels")
                elif record.index != writer.index:  # a replay skips the other records
                    labels = record.labels
                writer.append(response.origin, record, after=after)
                if written_s == -math.inf:
                    logger.info("archiving cluster %x after log entry %d", response.origin.cluster_id, after)
                self._last_error, written_s = "", time.monotonic()
            self._is_up_to_date = bool(record.revision) and self._has_base
            if record.revision:
                await asyncio.sleep(POLL_S)

    def _begin_after_gap(self) -> None:
        self._first_segment_after_gap = self._writer.number + 1
        if self._writer.index is not None:
            logger.warning(
                "the archive has a gap: no member's log still has the entries after %d. Taking a new base",
                self._writer.index,
            )

    async def _fetch_next(self) -> tuple[ArchiveLogResponse, int]:
        """Return the next commands and the index they follow. After a gap, that is the current index."""
        after = self._writer.index
        try:
            response = await self._fetch(after)
        except _LogCompacted:
            response, after = await self._request_log(None), None
        if response.record.index < (self._writer.index or 0):
            raise _OtherCluster("the cluster's log ends before the archive does", response.origin)
        return response, response.record.index if after is None else after

    async def _check_last_command(self) -> None:
        """Verify that the cluster's log has the archive's last command. This detects a cluster whose disks
        were all rolled back, and which has written different commands since."""
        if (last := self._writer.last_command) is not None:
            response = await self._fetch(last.index - 1)
            if response.record.commands[:1] != [last]:
                reason = f"the cluster's log does not have the archive's entry {last.index}"
                raise _OtherCluster(reason, response.origin)

    async def _fetch(self, after: int | None) -> ArchiveLogResponse:
        """Fetch the commands after an index.

        On a slow link, a large response looks like an unresponsive member, and hedging would fill the link
        with copies that all time out. After a slow or failed call, a small request therefore finds a
        responsive member first, and that member gets a longer timeout.
        """
        was_fast, self._was_fast = self._was_fast, False
        if not was_fast:
            await self._request_log(None)
        started_s, timeout_s = time.monotonic(), max(TRANSFER_S, self._client._timeout_s)
        response = await (
            self._request_log(after) if was_fast else self._request_log(after, timeout_s, timeout_s / 2)
        )
        self._was_fast = time.monotonic() - started_s < HEDGE_S
        return response

    async def _request_log(
        self, after: int | None, timeout_s: float | None = None, hedge_s: float = HEDGE_S
    ) -> ArchiveLogResponse:
        """Request the log from each member in turn. Raises _LogCompacted, _OtherCluster,
        ArchiveRefused, ClientError."""
        request = ArchiveLogRequest(after=after, is_up_to_date=self._is_up_to_date)
        rejections: dict[str, Exception] = {}

        def best_rejection() -> Exception | None:
            """Return the most informative rejection, preferring those from the archived cluster."""
            kinds = (_LogCompacted, _OtherCluster)
            return next(
                (error for kind in kinds for error in rejections.values() if isinstance(error, kind)), None
            )

        async def request_from(connection: Connection, deadline: Deadline) -> ArchiveLogResponse:
            endpoint = connection.endpoint
            try:
                response = await connection.call(ARCHIVE_LOG, request, deadline, REQUIRE_LEADER)
            except RequestRefused as error:
                if error.code != "UNIMPLEMENTED":
                    raise
                rejections[endpoint] = error
            else:
                if (archived := self._writer.origin) and (reason := difference(archived, response.origin)):
                    rejections[endpoint] = _OtherCluster(reason, response.origin)
                elif response.HasField("record"):
                    return response
                else:
                    rejections[endpoint] = _LogCompacted()
            if len(rejections) == len(self._client.endpoints):
                raise best_rejection() or ArchiveRefused(_UNSUPPORTED)
            raise Unavailable(_UNSUPPORTED, code="UNAVAILABLE", endpoint=endpoint)

        try:
            return await self._client._calls.hedged_read(request_from, timeout_s, hedge_s)
        except Unavailable as error:
            raise best_rejection() or error from None

    # -- bases and retention --------------------------------------------------------------------------------

    async def _maintain_bases(self) -> None:
        await self._may_delete.wait()
        is_surveyed, pause_s, cleaned_segment = False, RETRY_S, -1
        while True:
            try:
                # Also clean up after an error, since the disk may be full.
                if cleaned_segment != self._writer.number or self._last_error:
                    cleaned_segment = self._writer.number
                    await self._delete_expired()
                if not self._last_error and self._writer.index is not None:
                    if not is_surveyed:
                        self._base, is_surveyed = await _in_thread(self._find_base), True
                    if self._is_base_due():
                        self._base, self._base_taken_s = await self._take_base(), time.monotonic()
                pause_s = RETRY_S
            except (OSError, ClientError) as error:
                pause_s = min(2 * pause_s, BASE_RETRY_S_MAX)
                reason = getattr(error, "strerror", None) or error
                logger.warning("cannot take a new base: %s. Retrying in %.0f s", reason, pause_s)
            await asyncio.sleep(pause_s)

    async def _delete_expired(self) -> None:
        """Delete the files that are past the retention period.

        A file's age is measured both by the wall clock and by counting the base intervals since it was
        written. Both must exceed the retention period, so that a clock jump cannot expire everything at once.
        """
        remaining_s = self._retention_s - (time.monotonic() - self._base_taken_s)
        kept_bases = max(math.ceil(remaining_s / self._base_interval_s), 0)
        cutoff_ms = (now_ms := _now_ms()) - int(self._retention_s * 1000)
        await _in_thread(
            partial(delete_before, self._directory, cutoff_ms, now_ms=now_ms, kept_bases=kept_bases)
        )

    def _find_base(self, on_progress: OnProgress) -> File | None:
        """Return the base from which the newest state can be replayed, if any. This call blocks."""
        for archive in archives_in(self._directory)[-1:]:
            if plan := survey_for(archive.files, NEWEST, on_progress).plan:
                return plan.moment.base
        return None

    @property
    def _has_base(self) -> bool:
        return self._base is not None and self._base.number >= self._first_segment_after_gap

    def _is_base_due(self) -> bool:
        if self._base is not None and self._base.number == self._writer.number:
            return False  # a segment has one base at most
        if self._base is None or not self._has_base or (header := intact_header(self._base)) is None:
            return True
        return abs(_now_ms() - header.time_ms) >= self._base_interval_s * 1000  # the clock may have jumped

    async def _take_base(self) -> File:
        """Download a base from the first member that delivers one. Raises ClientError, OSError."""
        *others, last = self._client.endpoints
        for endpoint in others:
            try:
                return await self._download_base(endpoint)
            except ClientError as error:
                logger.warning("cannot download a base from %s, trying the next member: %s", endpoint, error)
        return await self._download_base(last)

    async def _download_base(self, endpoint: str) -> File:
        writer, synced_bytes = self._writer, 0
        base, origin = File(self._directory, writer.number, files.BASE), writer.origin
        identity = ArchiveHeader(directory_id=writer.directory_id, first_number=writer.first_number)
        # Use a separate connection, so that no poll waits behind the base.
        async with (
            self._client.elsewhere(endpoint) as client,
            aclosing(client._calls.stream(ARCHIVE_BASE, ArchiveBaseRequest())) as responses,
        ):
            header = (await anext(responses)).header
            header.time_ms = _now_ms()
            header.MergeFrom(identity)
            if origin is None or writer.index is None or difference(origin, header.origin):
                raise Unavailable("it belongs to another cluster", code="UNAVAILABLE", endpoint=endpoint)
            with PartFile(base.path) as part:
                part.file.write(files.pack_header(header))
                async for response in responses:
                    if response.chunk:
                        part.file.write(files.pack_record(response.chunk))
                    if part.file.tell() - synced_bytes >= UNSYNCED_BYTES_MAX:
                        synced_bytes = part.file.tell()
                        await asyncio.to_thread(sync_file, part.file.fileno())
                part.file.write(files.END)
                part.commit(replaces=False)
        logger.info("saved the base %s: revision %d, from %s", base.name, header.revision, endpoint)
        return base


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


async def _in_thread[T](work: Callable[[OnProgress], T]) -> T:
    """Run `work` in a thread. After a cancellation, it is aborted at its next progress report."""
    is_awaited = True

    def check(stage: str, fraction: float) -> None:
        if not is_awaited:
            raise asyncio.CancelledError

    try:
        return await asyncio.to_thread(work, check)
    finally:
        is_awaited = False
