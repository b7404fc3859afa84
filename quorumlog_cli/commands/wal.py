"""wal inspect and verify: show and check the log in a member's data directory.

Neither command contacts a server, modifies anything or prints values.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Iterable
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from quorumlog_cli.console.arguments import add_command, add_group, count, reading
from quorumlog_cli.console.exits import Exit, UsageError
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.runner import print_locally

if TYPE_CHECKING:
    from raft import Inspection

_INSPECT_HELP = """\
Print what the data directory DIR of a member holds: its owner, hard state, high-water mark, configurations,
segments, entries, every problem with its location, and what the member would do at startup. Entries are
described as in `put greeting`: with their keys, but without values. Nothing is modified. You can inspect a
running member, but its log changes meanwhile. The state (DIR/state) is not read.

For each segment, WHOLE is the offset up to which its records are complete, and WRITTEN its last nonzero byte.
If they differ, something is incomplete or damaged. CHAIN is a checksum that must equal NEXT CHAIN of the
previous segment.
"""
_VERIFY_HELP = """\
Read the write-ahead log in the data directory DIR as the member does at startup. Print every problem with its
location, and what the member would do at startup. Nothing is modified. You can verify a running member; what
it writes meanwhile is not checked. The state (DIR/state) is not read.
"""
_EPILOG = """\
exit status:
  0  sound. This includes a torn write at the tail, left by a power cut or kill: it was never acknowledged,
     and is removed at startup
  1  damaged: a member would refuse to start, or not vote until it has caught up
  2  bad argument, or DIR is not a data directory
"""

_DAMAGED: Final = Exit.REFUSED
"""The exit status for a damaged directory: 1, the same as a member's."""

_ENTRIES_DEFAULT: Final = 100

_AT_STARTUP: Final = {
    "sound": "the member starts with the whole log",
    "torn": "the member copies the torn end, removes it, and starts",
    "recovering": "the member starts without a vote until it has caught up; a cluster of one refuses",
    "damaged": "the member refuses to start",
    "unknown": "not known: the running member changed the log while it was read. Try again, or stop it first",
}


def add_arguments(subparsers: Any) -> None:
    commands = add_group(
        subparsers,
        "wal",
        "inspect or verify the write-ahead log of a member",
        "Inspect or verify the write-ahead log (WAL) in a member's data directory.",
    )

    inspect = add_command(
        commands, "wal inspect", run_inspect, "print what the data directory holds", _INSPECT_HELP, _EPILOG
    )
    inspect.add_argument("dir", metavar="DIR", help="data directory of a member")
    inspect.add_argument(
        "--from", metavar="INDEX", type=count, default=0, dest="first", help="first entry to print"
    )
    inspect.add_argument(
        "--to", metavar="INDEX", type=count, default=None, dest="last", help="last entry to print"
    )
    inspect.add_argument(
        "--limit",
        metavar="N",
        type=count,
        default=_ENTRIES_DEFAULT,
        help=f"print at most N entries (default: {_ENTRIES_DEFAULT})",
    )

    verify = add_command(
        commands, "wal verify", run_verify, "check whether the log is sound", _VERIFY_HELP, _EPILOG
    )
    verify.add_argument("dir", metavar="DIR", help="data directory of a member")


def run_inspect(args: argparse.Namespace) -> Exit:
    from quorumlog_server.entry_descriptions import describe
    from raft import LogEntry

    inspection = inspect(args.dir)
    entries = inspection.entries_with_data(args.first, args.last)
    with reading(args.dir):
        shown = [
            (entry, describe(LogEntry(entry.index, entry.term, entry.kind, data)).text)
            for entry, data in islice(entries, args.limit)
        ]
        is_truncated = next(entries, None) is not None

    def show(output: Output) -> None:
        if output.is_json:
            fields = _json(inspection)
            fields["entries"] = [entry._asdict() | {"description": text} for entry, text in shown]
            fields["more_entries"] = is_truncated
            output.json(fields)
            return
        output.properties(_properties(inspection))
        _print_segments(output, inspection)
        _print_log_starts(output, inspection)
        _print_memberships(output, inspection)
        _print_entries(output, shown, is_truncated)
        _print_findings(output, inspection)

    return _exit_status(inspection, print_locally(args, show, default_output="table"))


def run_verify(args: argparse.Namespace) -> Exit:
    inspection = inspect(args.dir)

    def show(output: Output) -> None:
        if output.is_json:
            output.json(_json(inspection))
            return
        written = [segment for segment in inspection.segments if not segment.is_spare]
        summary = f"{inspection.path}: {inspection.verdict}: {len(written)} segments"
        if inspection.scan is not None:
            first, last = inspection.scan.positions.first_index, inspection.scan.terms.last_index
            summary += f", {_describe_entries(first, last)}, last batch {inspection.scan.batch}"
        output.line(summary)
        _print_findings(output, inspection)

    return _exit_status(inspection, print_locally(args, show))


def _exit_status(inspection: Inspection, print_status: Exit) -> Exit:
    is_sound = inspection.verdict.value in ("sound", "torn")
    return print_status if is_sound or print_status != Exit.OK else _DAMAGED


def inspect(path: str) -> Inspection:
    """Inspect a data directory. Raises UsageError if it is not one."""
    from raft import inspect_directory

    path = os.path.abspath(path)
    with reading(path):
        names = set(os.listdir(path))
    if not names & {"identity.json", "log"}:
        hint = f" (perhaps {os.path.dirname(path)} is)" if "high-water" in names else ""
        raise UsageError(f"{path} is not a data directory: it has neither identity.json nor log{hint}")
    return inspect_directory(path)


def _describe_entries(first: int, last: int) -> str:
    return f"entries {first} to {last}" if first <= last else f"no entries (the next is {first})"


def _properties(inspection: Inspection) -> list[tuple[str, str]]:
    rows: list[tuple[str, str]] = [("directory", inspection.path)]
    if inspection.holder is not None:
        holder = f"process {inspection.holder}" if inspection.holder else "a process"
        rows.append(("in use", f"{holder} is using it, so its log may be changing"))
    if inspection.directory is not None:
        identity = inspection.directory.identity
        rows += [
            ("member", f"{identity.node_id:x}"),
            ("cluster", f"{identity.cluster_id:x}"),
            ("incarnation", f"{identity.incarnation:016x}"),
        ]
        members = inspection.directory.members.items()
        initial_members = ", ".join(f"{member_id:x} ({member.name})" for member_id, member in members)
        rows.append(("initial members", initial_members))
        if inspection.directory.is_removed:
            rows.append(("removed", "this member was removed from its cluster"))
    if inspection.hard_state is not None:
        state = inspection.hard_state
        vote = f"{state.voted_for:x}" if state.voted_for else "none"
        rows.append(("hard state", f"term {state.term}, vote {vote}, commit {state.commit_index}"))
    if inspection.high_water is not None:
        mark = inspection.high_water
        vote = f"{mark.voted_for:x}" if mark.voted_for else "none"
        rows.append(("high-water mark", f"batch {mark.batch}, term {mark.term}, vote {vote}"))
    if inspection.scan is not None:
        scan = inspection.scan
        rows += [
            ("log", _describe_entries(scan.positions.first_index, scan.terms.last_index)),
            ("last batch", str(scan.batch)),
        ]
    if inspection.installing is not None:
        index, term, _ = inspection.installing
        rows.append(("installing", f"a snapshot at {index} of term {term} is replacing the state"))
    return rows


def _print_segments(output: Output, inspection: Inspection) -> None:
    output.line("")
    output.table(
        ("SEGMENT", "SIZE", "WHOLE", "WRITTEN", "FORMAT", "BATCHES", "ENTRIES", "CHAIN", "NEXT CHAIN"),
        [
            (
                os.path.basename(segment.path),
                str(segment.size_bytes),
                str(segment.whole_bytes),
                str(segment.written_bytes),
                str(segment.header.version) if segment.header else "",
                _range(segment.first_batch, segment.last_batch),
                _range(segment.first_index, segment.last_index),
                f"{segment.header.previous:08x}" if segment.header else "",
                f"{segment.chain:08x}" if segment.records else "",
            )
            for segment in inspection.segments
        ],
    )


def _range(first: int, last: int) -> str:
    return f"{first}-{last}" if first else ""


def _print_log_starts(output: Output, inspection: Inspection) -> None:
    if inspection.beginnings:
        output.line("")
        output.table(
            ("DROPPED BY", "SEGMENT", "BYTE", "FIRST INDEX", "TERM BEFORE", "SEGMENTS THROUGH"),
            [
                (
                    begin.kind,
                    os.path.basename(begin.path),
                    str(begin.offset),
                    str(begin.first_index),
                    str(begin.previous_term),
                    f"{begin.dropped_through:016x}",
                )
                for begin in inspection.beginnings
            ],
        )


def _print_memberships(output: Output, inspection: Inspection) -> None:
    from raft import bootstrap

    memberships = inspection.memberships()
    if memberships:
        output.line("")
        output.table(
            ("CONFIGURATION AT", "VOTERS", "LEARNERS", "OUTGOING", "REMOVED"),
            [
                (
                    str(index),
                    _ids(membership.voters),
                    _ids(membership.learners | membership.learners_next),
                    _ids(membership.voters_outgoing),
                    _ids(bootstrap.former_members(membership)),
                )
                for index, membership in memberships
            ],
        )


def _ids(ids: Iterable[int]) -> str:
    return ",".join(f"{node_id:x}" for node_id in sorted(ids))


def _print_entries(output: Output, shown: list[tuple[Any, str]], is_truncated: bool) -> None:
    if not shown:
        return
    output.line("")
    states = {True: "", False: "replaced or dropped", None: "not checked"}
    output.table(
        ("INDEX", "TERM", "KIND", "BYTES", "SEGMENT", "BYTE", "DESCRIPTION", "STATE"),
        [
            (
                str(entry.index),
                str(entry.term),
                entry.kind,
                str(entry.data_bytes),
                f"{entry.generation:x}",
                str(entry.offset),
                description,
                states[entry.is_current],
            )
            for entry, description in shown
        ],
    )
    if is_truncated:
        output.line("... (--from, --to and --limit show others)")


def _print_findings(output: Output, inspection: Inspection) -> None:
    from quorumlog_server.files.interrupted import interruption

    if problem := interruption(inspection.path):
        output.line(problem)
        return
    for finding in inspection.findings:
        output.line(f"{finding.kind}: {finding.text}")
    output.line(f"at startup: {_AT_STARTUP[inspection.verdict.value]}")


def _json(inspection: Inspection) -> dict[str, Any]:
    from raft import bootstrap

    fields: dict[str, Any] = {
        "directory": inspection.path,
        "verdict": inspection.verdict.value,
        "at_start": _AT_STARTUP[inspection.verdict.value],
        "findings": [finding._asdict() for finding in inspection.findings],
        "in_use_by": inspection.holder,
        "segments": [
            {
                "file": os.path.basename(segment.path),
                "generation": segment.generation,
                "size": segment.size_bytes,
                "whole_bytes": segment.whole_bytes,
                "written_bytes": segment.written_bytes,
                "format": segment.header.version if segment.header else None,
                "records": segment.records,
                "batches": segment.batches,
                "first_batch": segment.first_batch,
                "last_batch": segment.last_batch,
                "first_index": segment.first_index,
                "last_index": segment.last_index,
                "previous_crc": segment.header.previous if segment.header else None,
                "last_crc": segment.chain if segment.records else None,
            }
            for segment in inspection.segments
        ],
        "beginnings": [begin._asdict() for begin in inspection.beginnings],
        "memberships": [
            {
                "index": index,
                "voters": sorted(membership.voters),
                "learners": sorted(membership.learners),
                "voters_outgoing": sorted(membership.voters_outgoing),
                "learners_next": sorted(membership.learners_next),
                "removed": list(bootstrap.former_members(membership)),
            }
            for index, membership in inspection.memberships()
        ],
        "hard_state": inspection.hard_state._asdict() if inspection.hard_state else None,
        "high_water": inspection.high_water._asdict() if inspection.high_water else None,
    }
    if inspection.scan is not None:
        fields["first_index"] = inspection.scan.positions.first_index
        fields["last_index"] = inspection.scan.terms.last_index
        fields["last_batch"] = inspection.scan.batch
    if inspection.directory is not None:
        fields["identity"] = inspection.directory.identity._asdict()
        fields["initial_members"] = {f"{id_:x}": m.name for id_, m in inspection.directory.members.items()}
        fields["is_joined"] = inspection.directory.is_joined
        fields["is_removed"] = inspection.directory.is_removed
    if inspection.installing is not None:
        fields["installing"] = {"index": inspection.installing[0], "term": inspection.installing[1]}
    return fields
