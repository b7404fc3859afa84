"""Verifies an archive, and finds the moments that it can restore.

A *moment* is a point in time to which the cluster can be restored. The archiver records one whenever a poll
reaches the end of the log: the state at that index includes every write acknowledged before the poll, and no
write made after the record's timestamp. Restoring a moment requires an intact base (a snapshot) and all the
commands from there to the moment. A *span* is an unbroken sequence of restorable moments.

Log entries have no timestamps. If the archiver fetched commands late because it was down, they can be
restored by revision but not by time, so a new span starts. The same happens if the clock goes back.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, islice
from typing import Final, NamedTuple

from kvstore.pb.archive_pb2 import ArchiveHeader, ArchiveRecord
from kvstore.snapshots.progress import OnProgress, no_progress
from quorumlog_server.archive.files import BASE, OPEN_SEGMENT, File, FileDamaged, intact_header

MOMENT_AGE_MS_MAX: Final = 5000
"""The longest interval between two moments of one span, unless nothing was written in between. It is long
enough for a leader election."""


class Moment(NamedTuple):
    log_index: int
    revision: int
    time_ms: int
    base: File
    """The newest base from which this moment can be replayed."""


@dataclass(slots=True)
class Span:
    first: Moment
    last: Moment
    follows_gap: bool
    """True if commands are missing before this span; False if only their timestamps are unknown."""


class Target(NamedTuple):
    """The moment requested by a user; the newest if neither field is set."""

    time_ms: int | None = None
    revision: int | None = None

    def is_between(self, earlier: Moment | ArchiveHeader, later: Moment | None = None) -> bool:
        """Return whether the target lies between `earlier` and `later`. None means no upper bound."""
        if self.revision is not None:
            return earlier.revision < self.revision and (later is None or self.revision <= later.revision)
        if self.time_ms is not None:
            return earlier.time_ms <= self.time_ms and (later is None or self.time_ms < later.time_ms)
        return later is None


NEWEST: Final = Target()


class Plan(NamedTuple):
    """A restore plan: replay up to `moment`, and continue if necessary to the log index `through`."""

    moment: Moment
    through: int

    @property
    def passes_moment(self) -> bool:
        """Whether the replay continues past `moment`, into commands with no recorded time or revision."""
        return self.through > self.moment.log_index


class Survey:
    """The result of one pass over an archive's files: its spans, any damage, and a plan to restore `target`.
    The archiver may be running meanwhile. The constructor raises ArchiveRefused and OSError."""

    def __init__(
        self, files: Sequence[File], target: Target = NEWEST, on_progress: OnProgress = no_progress
    ) -> None:
        self.files = files
        self.cluster_id = 0
        self._target = target
        self._reset()
        for done, file in enumerate(self.files):
            try:
                size_bytes = file.size_bytes()
                for read_bytes in accumulate(self._read(file)):
                    fraction = read_bytes / max(size_bytes, read_bytes)
                    on_progress("verifying", (done + fraction) / len(self.files))
            except FileNotFoundError:
                if file.kind != OPEN_SEGMENT:  # it just expired, along with all earlier files
                    self._reset()
            except FileDamaged as error:
                self.damage.append(str(error))
                self.ends_in_gap |= file.kind != BASE
        self._finish()

    def _reset(self) -> None:
        self.spans: list[Span] = []
        self.damage: list[str] = []
        self.plan: Plan | None = None
        """The plan for `target`; None if it cannot be restored."""
        self.tail: Plan | None = None
        """The plan for the newest writes; None if they cannot be restored."""
        self.begins_in_gap = False
        """Whether the archive has whole segments before its first intact base."""
        self.ends_in_gap = False
        """Whether commands after the last span are lost, or have no base to be replayed from."""
        self._pending_bases: list[Moment] = []
        """The intact bases whose index is beyond the log records read so far."""
        self._base: File | None = None
        """The base from which the log can be replayed up to `_index`."""
        self._index = self._segment = 0

    def _finish(self) -> None:
        through = 0 if self._base is None or self._pending_bases else self._index
        self._add_unreached_bases(end_index=2**64)
        if self.spans and not self.ends_in_gap:
            self.tail = Plan(self.spans[-1].last, through)
        if self._target == NEWEST:
            self.plan = self.tail

    def _read(self, file: File) -> Iterator[int]:
        """Read one file, and yield the size of each payload."""
        if file.kind != BASE:
            if self._segment and file.number != self._segment + 1:
                self.damage.append(f"the segments between {self._segment} and {file.number} are missing")
            self._segment = file.number
        if (header := file.header()) is None:
            return
        self.cluster_id = header.origin.cluster_id
        if file.kind == BASE:
            yield from map(len, file.payloads())
            self.begins_in_gap |= bool(self._segment and not self.spans and not self._pending_bases)
            self._pending_bases.append(Moment(header.index, header.revision, header.time_ms, file))
            self.ends_in_gap = False
            return
        if header.index != self._index:
            self._base, self._index = None, header.index
            self._add_unreached_bases(end_index=header.index)
        for payload in islice(file.payloads(), 1, None):
            self._add_record(ArchiveRecord.FromString(payload))
            yield len(payload)

    def _add_unreached_bases(self, end_index: int) -> None:
        """Add the pending bases before `end_index`, which the archived log does not reach. Each forms a span
        with a single moment."""
        while self._pending_bases and self._pending_bases[0].log_index < end_index:
            self._add(self._pending_bases.pop(0), follows_gap=True)

    def _add_record(self, record: ArchiveRecord) -> None:
        self._index = record.index
        follows_gap = self._base is None
        while self._pending_bases and self._pending_bases[0].log_index <= record.index:
            base = self._pending_bases.pop(0)
            self._base = base.base
            if follows_gap and (base.log_index < record.index or not record.revision):
                self._add(base._replace(time_ms=min(base.time_ms, record.time_ms)), follows_gap=True)
                follows_gap = False
        self.ends_in_gap = self._base is None and not self._pending_bases
        if self._base is not None and record.revision:
            self._add(Moment(record.index, record.revision, record.time_ms, self._base), follows_gap)

    def _add(self, moment: Moment, follows_gap: bool) -> None:
        last = None if follows_gap else self.spans[-1].last
        is_same_span = last is not None and (
            last.time_ms <= moment.time_ms
            and (moment.time_ms - last.time_ms <= MOMENT_AGE_MS_MAX or moment.log_index == last.log_index)
        )
        if is_same_span:
            self.spans[-1].last = moment
        else:
            self.spans.append(Span(moment, moment, follows_gap))
        if self.plan is not None:
            return  # if the clock repeated a time, the first occurrence wins
        if last is not None and self._target.is_between(last, moment):
            if self._target.revision is not None:
                self.plan = Plan(last, moment.log_index)
            elif is_same_span:
                self.plan = Plan(last, 0)
        elif moment.revision == self._target.revision or moment.time_ms == self._target.time_ms:
            self.plan = Plan(moment, 0)


def survey_for(files: Sequence[File], target: Target, on_progress: OnProgress) -> Survey:
    """Survey only the files from the last base before `target` on. If that yields no plan, survey all."""
    for position, file in reversed(list(enumerate(files))):
        if file.kind == BASE and (header := intact_header(file)) and target.is_between(header):
            survey = Survey(files[position:], target, on_progress)
            if survey.plan is not None:
                return survey
            break
    return Survey(files, target, on_progress)
