"""Keeps an archive up to date with a cluster.

One task polls for the log, and another takes bases and deletes old files. So the log is archived while a
base is downloaded, and however long that takes, the commands after it are there at its end.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Callable
from contextlib import aclosing, suppress
from functools import partial
from typing import Final, TypeVar

from kvstore.client import Client, ClientError, RequestRefused, Unavailable
from kvstore.client.connection import ARCHIVE_BASE, ARCHIVE_LOG, REQUIRE_LEADER, Connection, Deadline
from kvstore.pb.archive_pb2 import ArchiveBaseRequest, ArchiveLogRequest, ArchiveLogResponse, ArchiveOrigin
from kvstore.snapshots.progress import OnProgress
from quorumlog_server.archive import files
from quorumlog_server.archive.files import ArchiveRefused, File, intact_header
from quorumlog_server.archive.survey import MOMENT_AGE_MS_MAX, NEWEST, survey_for
from quorumlog_server.archive.writer import Writer, delete_before, locked
from quorumlog_server.files.part_file import PartFile
from raft import sync_file

logger = logging.getLogger(__name__)

POLL_S: Final = 0.1
HEDGE_S: Final = 0.5
"""After this time without an answer, the next member is asked too."""
TRANSFER_S: Final = 30.0
"""How long a large answer may take, unless the client's timeout is longer."""
IDLE_RECORD_S: Final = 1.0
"""How often the archive records that nothing has changed."""
RETRY_S: Final = 0.5
BASE_RETRY_S_MAX: Final = 600.0
"""The pause after a failed base doubles up to this, since each attempt costs a member a scan of its state."""
UNSYNCED_BYTES_MAX: Final = 8 * 1024 * 1024
"""A base is synced as it grows, so that a sync of the log never waits for much of it."""

_UNSUPPORTED: Final = "a continuous backup needs a member of quorumlog, but no endpoint is one"

T = TypeVar("T")


class _LogCompacted(Exception):
    """No member that answers has the next entry."""


class Archiver:
    def __init__(self, client: Client, directory: str, *, base_interval_s: float, retention_s: float) -> None:
        self._client = client
        self._directory = directory
        self._base_interval_s = base_interval_s
        self._retention_s = retention_s
        self._writer = Writer(directory, base_interval_s)
        self._has_answer = asyncio.Event()
        """Set once a member has shown that the archive is its cluster's."""
        self._gap_before = 0
        """The number of the segment that follows the last gap. No earlier base leads beyond it."""
        self._was_quick = False
        """Whether the last commands came before another member was asked for them."""
        self._problem = ""
        """Why the log is not being archived, as it was last reported."""

    async def run(self) -> None:
        """Archive until cancelled. Raises ArchiveRefused, RequestRefused, and OSError if the directory cannot
        be locked. Everything else is reported and retried."""
        with locked(self._directory):
            tasks = [asyncio.create_task(self._follow_log()), asyncio.create_task(self._keep_bases())]
            try:
                await next(asyncio.as_completed(tasks))
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks)
                with suppress(OSError):  # the next start finishes it
                    self._writer.finish_segment()

    # -- the log --------------------------------------------------------------------------------------------

    async def _follow_log(self) -> None:
        needs_recovery = True
        while True:
            try:
                if needs_recovery:
                    self._writer.recover()
                    needs_recovery = False
                await self._poll()
            except OSError as error:
                needs_recovery = True
                self._report(f"cannot write to {self._directory}: {error.strerror or error}")
            except Unavailable as error:
                self._report(str(error))
            await asyncio.sleep(RETRY_S)

    def _report(self, problem: str) -> None:
        if problem != self._problem:
            logger.warning("%s. Nothing is archived until a retry succeeds", problem)
        self._problem = problem

    async def _poll(self) -> None:
        """Archive the log until something fails."""
        writer, written_s = self._writer, -math.inf
        with suppress(_LogCompacted):
            await self._check_last_command()
        self._was_quick = False  # the next commands may be large, and the reason for this retry
        while True:
            asked_ms = _now_ms()
            response, after = await self._fetch_next()
            self._has_answer.set()
            record = response.record
            record.time_ms = _now_ms()
            if record.time_ms - asked_ms > MOMENT_AGE_MS_MAX:
                record.revision = 0  # the cluster may have moved on long ago
            if record.index != writer.index or time.monotonic() - written_s >= IDLE_RECORD_S:
                if after != writer.index:
                    self._begin_after_gap()
                writer.append(response.origin, record, after=after)
                if written_s == -math.inf:
                    logger.info("archiving cluster %x after log entry %d", response.origin.cluster_id, after)
                self._problem, written_s = "", time.monotonic()
            if record.revision:
                await asyncio.sleep(POLL_S)

    def _begin_after_gap(self) -> None:
        self._gap_before = self._writer.number + 1
        if self._writer.index is not None:
            logger.warning(
                "the archive has a gap: no member's log still has the entries after %d. Taking a new base",
                self._writer.index,
            )

    async def _fetch_next(self) -> tuple[ArchiveLogResponse, int]:
        """Return the next commands, and the index that they follow. After a gap, that is the present."""
        after = self._writer.index
        try:
            response = await self._fetch(after)
        except _LogCompacted:
            response, after = await self._ask(None), None
        if response.record.index < (self._writer.index or 0):
            raise self._foreign("the cluster's log ends before the archive does")
        return response, response.record.index if after is None else after

    async def _check_last_command(self) -> None:
        """Refuse a cluster whose disks were all rolled back, and that has written other commands since."""
        if (last := self._writer.last_command) is not None:
            response = await self._fetch(last.index - 1)
            if response.record.commands[:1] != [last]:
                raise self._foreign(f"the cluster's log does not have the archive's entry {last.index}")

    async def _fetch(self, after: int | None) -> ArchiveLogResponse:
        """Ask for the commands after an index.

        On a slow link, a large answer looks like a silent member, and asking others too would fill the link
        with copies that all time out. So after a slow or failed call, a small request first finds a member
        that answers, and that member gets more time.
        """
        was_quick, self._was_quick = self._was_quick, False
        if not was_quick:
            await self._ask(None)
        began_s, timeout_s = time.monotonic(), max(TRANSFER_S, self._client._timeout_s)
        response = await (self._ask(after) if was_quick else self._ask(after, timeout_s, timeout_s / 2))
        self._was_quick = time.monotonic() - began_s < HEDGE_S
        return response

    async def _ask(
        self, after: int | None, timeout_s: float | None = None, hedge_s: float = HEDGE_S
    ) -> ArchiveLogResponse:
        """Ask one member after the other. Raises _LogCompacted, ArchiveRefused, ClientError."""
        unsupported: set[str] = set()
        compacted: set[str] = set()

        async def ask(connection: Connection, deadline: Deadline) -> ArchiveLogResponse:
            request, endpoint = ArchiveLogRequest(after=after), connection.endpoint
            try:
                response = await connection.call(ARCHIVE_LOG, request, deadline, REQUIRE_LEADER)
            except RequestRefused as error:
                if error.code != "UNIMPLEMENTED":
                    raise
                unsupported.add(endpoint)
            else:
                self._check_origin(response.origin)
                if response.HasField("record"):
                    return response
                compacted.add(endpoint)
            if len(unsupported | compacted) == len(self._client.endpoints):
                raise _LogCompacted if compacted else ArchiveRefused(_UNSUPPORTED)
            raise Unavailable(_UNSUPPORTED, code="UNAVAILABLE", endpoint=endpoint)

        try:
            return await self._client._calls.first_answer(ask, timeout_s, hedge_s)
        except Unavailable:
            if compacted:
                raise _LogCompacted from None
            raise

    def _check_origin(self, origin: ArchiveOrigin) -> None:
        if (own := self._writer.origin) is None:
            return
        if origin.cluster_id != own.cluster_id:
            raise self._foreign(f"that has the id {own.cluster_id:x}, and this one {origin.cluster_id:x}")
        known = {member.id: member.incarnation for member in own.members}
        if {each.incarnation == known[each.id] for each in origin.members if each.id in known} == {False}:
            raise self._foreign("this cluster has the same id, but all its data directories are new")

    def _foreign(self, reason: str) -> ArchiveRefused:
        return ArchiveRefused(
            f"{self._directory} is the archive of another cluster: {reason}. A new or restored cluster needs "
            "a new directory"
        )

    # -- bases and retention --------------------------------------------------------------------------------

    async def _keep_bases(self) -> None:
        await self._has_answer.wait()
        newest: File | None = None
        is_surveyed, pause_s, tidied = False, RETRY_S, -1
        while True:
            try:
                if not is_surveyed:
                    plan = (await _in_thread(lambda check: survey_for(self._directory, NEWEST, check))).plan
                    newest, is_surveyed = plan.moment.base if plan else None, True
                if tidied != self._writer.number or self._problem:  # which may be a full disk
                    tidied, old_ms = self._writer.number, _now_ms() - int(self._retention_s * 1000)
                    await _in_thread(partial(delete_before, self._directory, old_ms))
                if not self._problem and self._is_base_due(newest):
                    newest = await self._take_base()
                pause_s = RETRY_S
            except (OSError, ClientError) as error:
                pause_s = min(2 * pause_s, BASE_RETRY_S_MAX)
                reason = getattr(error, "strerror", None) or error
                logger.warning("no new base: %s. The next attempt is in %.0f s", reason, pause_s)
            await asyncio.sleep(pause_s)

    def _is_base_due(self, newest: File | None) -> bool:
        if newest is not None and newest.number == self._writer.number:
            return False  # a segment has one base at most
        if newest is None or newest.number < self._gap_before or (header := intact_header(newest)) is None:
            return True
        return abs(_now_ms() - header.time_ms) >= self._base_interval_s * 1000  # the clock may have gone back

    async def _take_base(self) -> File:
        """Download a base from the first member that delivers one. Raises ClientError, OSError."""
        *others, last = self._client.endpoints
        for endpoint in others:
            try:
                return await self._download_base(endpoint)
            except ClientError as error:
                logger.warning("no base from %s, so the next member is asked: %s", endpoint, error)
        return await self._download_base(last)

    async def _download_base(self, endpoint: str) -> File:
        base, synced_bytes = File(self._directory, self._writer.number, files.BASE), 0
        # A connection of its own, so that no poll waits behind the base.
        async with (
            self._client.elsewhere(endpoint) as client,
            aclosing(client._calls.stream(ARCHIVE_BASE, ArchiveBaseRequest())) as responses,
        ):
            header = (await anext(responses)).header
            header.time_ms = _now_ms()
            self._check_origin(header.origin)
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


async def _in_thread(work: Callable[[OnProgress], T]) -> T:
    """Run `work` in a thread. Once this is cancelled, its next report of progress ends it."""
    is_wanted = True

    def check(stage: str, fraction: float) -> None:
        if not is_wanted:
            raise asyncio.CancelledError

    try:
        return await asyncio.to_thread(work, check)
    finally:
        is_wanted = False
