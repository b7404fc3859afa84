"""snapshot follow, and the variants of snapshot save and status that read its archive.

An archive consists of *bases* (full copies of the state) and the log entries between them. A *moment* is a
point in time with its revision, and a `Survey` scans an archive for the *spans* of restorable moments.
"""

from __future__ import annotations

import argparse
import math
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from quorumlog._text import durations
from quorumlog_cli.console.arguments import add_command, argument_type, count
from quorumlog_cli.console.exits import Exit, UsageError, complain
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.progress import Progress
from quorumlog_cli.console.runner import print_locally, run

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.snapshots.progress import OnProgress
    from quorumlog_server.archive.catalog import Archive
    from quorumlog_server.archive.survey import Moment, Survey, Target
    from quorumlog_server.files.part_file import PartFile

_FOLLOW_HELP = """\
Keep a continuous backup of the cluster in the directory DIR, until this command is stopped. The archive holds
a full copy of the state (a base) and every later write. `quorumlog snapshot save FILE --from DIR` turns any
point in time into an ordinary backup, and `quorumlog snapshot status DIR` verifies it.

Pass the endpoints of all members. The command survives member failures and a full disk, and resumes where it
left off. It logs to standard error. With authentication, it needs the root role.

After a restore it begins a new archive in DIR, and keeps the old one until its retention ends. It refuses to
archive any other cluster there, such as an empty one at the same addresses.
"""
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def add_arguments(commands: Any, save: argparse.ArgumentParser, status: argparse.ArgumentParser) -> None:
    """Register snapshot follow, and the archive options of `save` and `status`."""
    save.add_argument(
        "--from", dest="archive", metavar="DIR", help="save a point in time from a `snapshot follow` archive"
    )
    moment = save.add_mutually_exclusive_group()
    moment.add_argument(
        "--time",
        type=_time_ms,
        help="with --from: the state at this time, such as 2027-01-04T09:30:00Z. Without a zone it is local "
        "time (default: the newest moment)",
    )
    moment.add_argument(
        "--revision", metavar="N", type=count, help="with --from: the state right after this revision's write"
    )
    for parser in (save, status):
        parser.add_argument(
            "--archive",
            dest="archive_number",
            metavar="N",
            type=count,
            help="if the directory has several archives: use the one that `snapshot status` lists with this "
            "number (default: the newest)",
        )
    status.add_argument(
        "--fail-if-silent",
        metavar="DURATION",
        type=_period_s,
        help="for an archive: exit with status 5 if its newest moment is older than this, such as 5m",
    )
    follow = add_command(commands, "snapshot follow", run_follow, "keep a continuous backup", _FOLLOW_HELP)
    follow.add_argument("directory", metavar="DIR", help="the archive, which is created if necessary")
    for flag, default, text in (
        ("--base-interval", "1d", "how often to take a new base. A restore replays the later writes"),
        ("--retention", "7d", "how far back in time you can restore. Older files are deleted"),
    ):
        text += " (default: %(default)s)"
        follow.add_argument(flag, metavar="DURATION", type=_period_s, default=default, help=text)


@argument_type
def _period_s(text: str) -> float:
    seconds = durations.duration_s(text)
    if seconds < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is less than a second")
    return seconds


def _time_ms(text: str) -> int:
    try:
        return (datetime.fromisoformat(text).astimezone(UTC) - _EPOCH) // timedelta(milliseconds=1)
    except ValueError, OverflowError:
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a date and time: use e.g. 2027-01-04T09:30:00Z, or '2027-01-04 10:30'"
        ) from None


def time_text(time_ms: int) -> str:
    moment = _EPOCH + timedelta(milliseconds=time_ms)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


# follow


def run_follow(args: argparse.Namespace) -> Exit:
    import asyncio
    import logging

    from quorumlog_cli.console.signals import on_interrupt
    from quorumlog_server.archive.archiver import Archiver
    from quorumlog_server.archive.files import ArchiveRefused

    command = f"quorumlog {args.command}"

    class Reporter(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            level = "warning: " if record.levelno >= logging.WARNING else ""
            complain(command, f"{time_text(int(record.created * 1000))} {level}{record.getMessage()}")

    logger = logging.getLogger("quorumlog_server.archive")
    logger.handlers, logger.propagate = [Reporter()], False
    logger.setLevel(logging.INFO)

    async def action(client: Client, output: Output) -> Exit:
        archiver = Archiver(
            client, args.directory, base_interval_s=args.base_interval, retention_s=args.retention
        )
        task = asyncio.create_task(archiver.run())
        on_interrupt(task.cancel)
        try:
            with suppress(asyncio.CancelledError):
                await task
        except ArchiveRefused as error:
            complain(command, f"refused: {error}")
            return Exit.REFUSED
        except OSError as error:
            raise UsageError(f"cannot write to {args.directory}: {error.strerror or error}") from None
        return Exit.OK

    return run(args, action, is_write=False)


# save --from


@contextmanager
def _translate_read_errors(directory: str) -> Iterator[None]:
    from quorumlog_server.archive.files import ArchiveRefused

    try:
        yield
    except ArchiveRefused as error:
        raise UsageError(str(error)) from None
    except OSError as error:
        raise UsageError(f"cannot read {error.filename or directory}: {error.strerror or error}") from None


def _load_archives(directory: str, number: int | None) -> list[Archive]:
    """Return the archives in a directory, or only archive `number`. Raises UsageError."""
    from quorumlog_server.archive.catalog import archives_in

    if not (archives := archives_in(directory)):
        raise UsageError(f"{directory} is not an archive: it has no files from `quorumlog snapshot follow`")
    if not (chosen := [each for each in archives if number in (None, each.number)]):
        raise UsageError(f"{directory} has no archive {number}. {_describe_choices(archives)}")
    return chosen


def _describe_choices(archives: Sequence[Archive]) -> str:
    return "Choose " + ", or ".join(
        f"--archive {number} (cluster {cluster}, from {start} to {end})"
        for number, cluster, start, end in map(_archive_cells, archives)
    )


def _archive_cells(archive: Archive) -> tuple[str, str, str, str]:
    cluster = f"{archive.header.origin.cluster_id:x}"
    return str(archive.number), cluster, time_text(archive.began_ms), time_text(archive.end.time_ms)


_AMBIGUOUS_NEWEST: Final = "the directory has several archives, and it is unclear which is the newest"


class SaveResult(NamedTuple):
    archive: int
    is_one_of_several: bool
    warnings: list[str]
    has_later_writes: bool
    """Whether the backup may contain writes later than its header's timestamp."""


def save_point_in_time(args: argparse.Namespace, part: PartFile) -> SaveResult:
    """Write the point-in-time backup that `args` specifies. Raises ArchiveRefused, UsageError, OSError."""
    from kvstore.errors import ApiError
    from kvstore.storage.errors import StateError, StateFailed, reason_of
    from quorumlog_server.archive import replay
    from quorumlog_server.archive.files import ArchiveRefused, FileDamaged
    from quorumlog_server.archive.survey import Target

    with Progress() as progress:
        with _translate_read_errors(args.archive):
            archives = _load_archives(args.archive, args.archive_number)
            match = _find_archive(archives, Target(args.time, args.revision), progress.bar)
        if isinstance(match, str):
            raise ArchiveRefused(match)
        archive, survey = match
        try:
            replay.save(survey, args.revision, part.scratch_directory(), part.file, progress.bar)
        except StateFailed as error:  # report the cause, since this error's advice is meant for members
            cause = error.__cause__
            raise OSError(reason_of(cause if isinstance(cause, Exception) else error)) from None
        except (FileDamaged, StateError, ApiError, FileNotFoundError) as error:
            raise ArchiveRefused(str(error)) from None
    has_later_writes = survey.plan is not None and survey.plan.passes_moment
    return SaveResult(archive.number, len(archives) > 1, survey.damage, has_later_writes)


def _find_archive(
    archives: Sequence[Archive], target: Target, on_progress: OnProgress
) -> tuple[Archive, Survey] | str:
    """Return the archive that can restore `target`, with its survey, or an error message if none can."""
    from quorumlog_server.archive.catalog import newest_archive
    from quorumlog_server.archive.survey import NEWEST, survey_for

    newest = newest_archive(archives)
    searched = archives if target != NEWEST else [newest] if newest else []
    surveys = {archive: survey_for(archive.files, target, on_progress) for archive in searched}
    if candidates := [archive for archive in surveys if surveys[archive].plan]:
        if (best := newest_archive(candidates)) and all(
            archive is best or best.is_same_cluster_as(archive) for archive in candidates
        ):
            return best, surveys[best]
        return f"the archives of several clusters have this moment. {_describe_choices(candidates)}"
    if newest is None:
        return f"{_AMBIGUOUS_NEWEST}. {_describe_choices(archives)}"
    survey = surveys[newest]
    if (tail := survey.tail) and tail.passes_moment and (target.revision or 0) > tail.moment.revision:
        survey.plan = tail  # the tail may contain the revision, but only replaying it can tell
        return newest, survey
    others = [archive for archive in archives if archive is not newest]
    advice = f". The directory also has older archives. {_describe_choices(others)}" if others else ""
    return _explain_unrestorable(survey, target, survey.damage[:1]) + advice


def _explain_unrestorable(survey: Survey, target: Target, reasons: Sequence[str] = ()) -> str:
    """Return the error message for an unrestorable `target`, with the nearest restorable moments."""
    ends = [moment for span in survey.spans for moment in (span.first, span.last)]
    if target.revision is not None:
        label, wanted, moments = f"revision {target.revision}", target.revision, {m.revision: m for m in ends}
    elif target.time_ms is not None:
        label, wanted, moments = time_text(target.time_ms), target.time_ms, {m.time_ms: m for m in ends}
    else:
        label, wanted, moments = "its newest writes", len(ends), dict(enumerate(ends))
    before = [moments[key] for key in sorted(moments) if key < wanted][-1:]
    after = [moments[key] for key in sorted(moments) if key > wanted][:1]
    nearest = [f"--time {time_text(each.time_ms)} (revision {each.revision})" for each in before + after]
    advice = f"Nearest restorable points: {' and '.join(nearest)}" if nearest else "It has no intact base"
    return ". ".join([f"the archive cannot restore {label}", *reasons, advice])


# status


def run_status(args: argparse.Namespace) -> Exit:
    from quorumlog_cli.console.format import duration
    from quorumlog_server.archive.catalog import newest_archive
    from quorumlog_server.archive.survey import NEWEST, Survey

    command, start_s = f"quorumlog {args.command}", time.time()
    with _translate_read_errors(args.file), Progress() as progress:
        archives = _load_archives(args.file, args.archive_number)
        if (archive := newest_archive(archives)) is None:
            raise UsageError(f"{_AMBIGUOUS_NEWEST}. {_describe_choices(archives)}")
        older = [each for each in archives if each is not archive]
        older_cells = list(map(_archive_cells, older))
        survey = Survey(archive.files, on_progress=progress.bar)
    tail = survey.tail
    later_entries = tail.through - tail.moment.log_index if tail and tail.passes_moment else 0
    newest_s = survey.spans[-1].last.time_ms / 1000 if survey.spans else -math.inf
    # Exclude the survey's own duration. The result is negative if the clock went backwards.
    age_s = max(start_s - newest_s, 0) + min(time.time() - newest_s, 0)
    periods = list(_periods(survey))

    def show(output: Output) -> None:
        if output.is_json:
            fields = {"cluster_id": survey.cluster_id, "files": len(survey.files), "damage": survey.damage}
            spans = [{"restores": kind, "from": _json(a), "to": _json(b)} for kind, a, b in periods]
            silence = round(max(age_s, 0), 3) if survey.spans else None
            fields |= {"silent_s": silence, "spans": spans, "later_entries": later_entries}
            output.json({**fields, "archive": archive.number, "older_archives": [a.number for a in older]})
            return
        rows = [(_PERIODS[kind], *_cells(a), *_cells(b)) for kind, a, b in periods]
        output.table(("RESTORES", "FROM", "REVISION", "TO", "REVISION"), rows)
        age = f"the newest moment is {duration(age_s)} old" if survey.spans else "no intact base"
        output.line(f"cluster {survey.cluster_id:x}, {len(survey.files)} files, {age}")
        if later_entries:
            output.line(f"{later_entries} later log entries can be restored too, but their times are unknown")
        for number, cluster, start, end in older_cells:
            output.line(f"older, and not verified: --archive {number}, cluster {cluster}, {start} to {end}")

    status = print_locally(args, show, default_output="table")
    for damage in survey.damage:
        complain(command, damage)
    if survey.begins_in_gap:
        complain(command, "warning: the oldest segments are unusable, since no intact base precedes them")
    if survey.plan is None:
        complain(command, _explain_unrestorable(survey, NEWEST))
    if survey.damage or survey.plan is None:
        return Exit.USAGE
    if args.fail_if_silent and abs(age_s) > args.fail_if_silent:  # a time in the future proves nothing
        complain(command, f"the archive has no moment from the last {duration(args.fail_if_silent)}")
        return Exit.NEGATIVE
    return status


_PERIODS: Final = {
    "all": "any time or revision",
    "revisions": "only by revision",
    "nothing": "nothing (gap)",
}


def _periods(survey: Survey) -> Iterator[tuple[str, Moment | None, Moment | None]]:
    """Yield the spans and the gaps between them, each labelled with a key of _PERIODS."""
    last = None
    if survey.begins_in_gap:
        yield "nothing", None, survey.spans[0].first
    for span in survey.spans:
        if last is not None:
            yield "nothing" if span.follows_gap else "revisions", last, span.first
        yield "all", span.first, span.last
        last = span.last
    if survey.ends_in_gap:
        yield "nothing", last, None


def _json(moment: Moment | None) -> dict[str, int] | None:
    return None if moment is None else {"time_ms": moment.time_ms, "revision": moment.revision}


def _cells(moment: Moment | None) -> tuple[str, str]:
    return ("", "") if moment is None else (time_text(moment.time_ms), str(moment.revision))
