"""check-history: checks a client history for linearizability and lost writes.

kvstore.checking does the checks. This module collects their input: the history, logs in data directories, and
full keyspace reads, from files or from running members.
"""

from __future__ import annotations

import argparse
import os
import time
from typing import TYPE_CHECKING, Any, Final

from quorumlog_cli.console.arguments import add_command, count, input_name, open_input, read_input
from quorumlog_cli.console.exits import Exit, UsageError, complain
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.output_file import is_in_directory, is_same_file, write_atomically
from quorumlog_cli.console.progress import Progress
from quorumlog_cli.console.runner import print_locally, run

if TYPE_CHECKING:
    from kvstore.checking.acknowledged import State
    from kvstore.checking.equality import NodeHash
    from kvstore.checking.history import History
    from kvstore.checking.revision_checker import Violation
    from kvstore.checking.verdict import Evidence, Report
    from kvstore.client import Client

_HELP = """\
Check a history: a record of the requests that clients sent to a cluster, and of its responses (FILE, or - for
standard input; see `quorumlog manual fault-testing`). Is it linearizable? Did every acknowledged write
survive, and nothing else appear? Did watches receive every change, and did leases last their full TTL?
With more evidence the check finds more:

  --log DIR        data directory of a stopped member, or a copy of it. It shows what became of writes whose
                   outcome was unknown. Pass the directories of all members.
  --final FILE     a read of all keys after the run, made by `quorumlog get --from-key '' -o json`. If you
                   pass several of the same revision, they must be equal.
  --endpoints ...  ask these members for all keys, and for the hash of their history
"""
_EXAMPLES = """\
examples:
  quorumlog check-history history.jsonl
  quorumlog check-history history.jsonl --log n1.data --log n2.data --log n3.data --html history.html
  quorumlog check-history history.jsonl --endpoints 127.0.0.1:2379,127.0.0.1:2389,127.0.0.1:2399
  quorumlog check-history history.jsonl --wgl -o json | jq -r .verdict

exit status:
  0  correct
  1  wrong: the store violated a guarantee, or the history does not cover a single store from the beginning
  2  bad argument, or an unreadable file or data directory; nothing was checked
  3  a member did not answer; nothing was checked
  4  not decided: no violation was found, but a check could not be finished. Do not count this as a pass
  6  checked, but the output could not be written
"""

_VIOLATIONS_SHOWN: Final = 3
_OPERATIONS_SHOWN: Final = 8
_STATUSES: Final = {"correct": Exit.OK, "wrong": Exit.REFUSED, "not decided": Exit.UNKNOWN}


def add_arguments(subparsers: Any) -> None:
    parser = add_command(
        subparsers,
        "check-history",
        run_check,
        "check a recorded history of requests for linearizability",
        _HELP,
        _EXAMPLES,
    )
    parser.add_argument("file", metavar="FILE", help="the history, or - for standard input")
    parser.add_argument(
        "--log", metavar="DIR", action="append", default=[], help="data directory of a stopped member"
    )
    parser.add_argument(
        "--final", metavar="FILE", action="append", default=[], help="a read of all keys after the run"
    )
    parser.add_argument(
        "--wgl",
        action="store_true",
        help="also search for a valid order of the calls on each key (the Wing-Gong-Lowe algorithm), without "
        "trusting revisions (slow for long histories)",
    )
    parser.add_argument(
        "--steps-max",
        metavar="N",
        type=count,
        help="report `not decided` after N search steps on a key (1 or more; default: 3000000)",
    )
    parser.add_argument(
        "--html", metavar="OUT", help="draw the history to this HTML file, with the violations marked"
    )


def run_check(args: argparse.Namespace) -> Exit:
    if args.steps_max is not None and not args.wgl:
        raise UsageError("--steps-max requires --wgl")
    if args.steps_max == 0:
        raise UsageError("--steps-max must be 1 or more")
    if args.html is not None:
        _check_html_path(args)
    with Progress() as progress:
        history = _read_history(args.file, progress)
        evidence = _load_evidence(args, progress)
        if args.endpoints is not None:
            status = _query_members(args, evidence, progress)
            if status != Exit.OK:
                return status
        report = _check(args, history, evidence, progress)
    draw_status = _write_html(args, report)
    print_status = print_locally(args, lambda output: _print(output, report, has_html=args.html is not None))
    if print_status != Exit.OK:
        return print_status
    return _STATUSES[report.status] if draw_status == Exit.OK else draw_status


def _check(args: argparse.Namespace, history: History, evidence: Evidence, progress: Progress) -> Report:
    from kvstore.checking.linearizability import STEPS_MAX
    from kvstore.checking.verdict import check_history

    try:
        return check_history(
            history,
            evidence,
            with_wgl=args.wgl,
            steps_max=STEPS_MAX if args.steps_max is None else args.steps_max,
            progress=progress.update,
        )
    except ValueError as error:
        raise UsageError(f"{args.file} is not a valid history: {error}") from None


def _check_html_path(args: argparse.Namespace) -> None:
    """Raise UsageError if --html would overwrite an input. Called before anything is read: a lost history
    cannot be recorded again."""
    if args.html == "-":
        raise UsageError("--html needs a file: standard output is for the verdict")
    for path in (args.file, *args.final):
        if is_same_file(args.html, 0 if path == "-" else path):
            raise UsageError(
                f"--html {args.html} would overwrite {input_name(path)}, the input of this check"
            )
    for path in args.log:
        if is_in_directory(args.html, path):
            raise UsageError(f"--html {args.html} is in the data directory {path}: write it elsewhere")


def _read_history(path: str, progress: Progress) -> History:
    from kvstore.checking.history_file import HistoryUnreadable, read_history

    def on_progress(lines: int) -> None:
        progress.update(f"reading: {lines} lines")

    try:
        with open_input(path) as file:
            return read_history(file, input_name(path), progress=on_progress)
    except HistoryUnreadable as error:
        raise UsageError(str(error)) from None


def _load_evidence(args: argparse.Namespace, progress: Progress) -> Evidence:
    from kvstore.checking.state_file import StateUnreadable, parse_state
    from kvstore.checking.verdict import Evidence

    try:
        states = [parse_state(read_input(path), path) for path in args.final]
    except StateUnreadable as error:
        raise UsageError(str(error)) from None
    evidence = Evidence(states)
    if not args.log:
        return evidence
    from kvstore.checking.logs import is_quorum
    from kvstore.offline.logged_writes import read_log
    from quorumlog_server.files.restored_note import read_base
    from raft import StorageError, inspect_directory

    members = []
    configurations: set[frozenset[int]] = set()
    for path in args.log:
        progress.update(f"reading the log in {path}")
        if not os.path.isdir(path):
            raise UsageError(f"{path} is not a directory")
        inspection = inspect_directory(os.path.abspath(path))
        if inspection.holder is not None:
            raise UsageError(f"{path} is in use by a running member: stop it, or pass a copy")
        if inspection.directory is None:
            raise UsageError(f"{path} is not a readable data directory (see `quorumlog wal verify`)")
        try:
            name = os.path.basename(os.path.normpath(path))
            members.append(read_log(inspection, name, is_restored=bool(read_base(path))))
            for _, config in inspection.memberships():
                configurations.update(voters for voters in (config.voters, config.voters_outgoing) if voters)
        except (OSError, StorageError, ValueError) as error:
            raise UsageError(f"{path}: {error} (see `quorumlog wal verify`)") from None
    evidence.logs = [member.log for member in members]
    voters = frozenset[int]().union(*(member.voters for member in members))
    evidence.has_all_voters = bool(voters) and voters <= {member.member_id for member in members}
    ids = [member.member_id for member in members]
    evidence.has_quorum = is_quorum(evidence.logs, ids, list(configurations))
    return evidence


def _query_members(args: argparse.Namespace, evidence: Evidence, progress: Progress) -> Exit:
    """Add the keys and the hash of each endpoint to `evidence`, all at one revision."""

    async def action(client: Client, _: Output) -> None:
        newest = await client.range(b"\0", count_only=True)
        revision = newest.header.revision
        states: list[State] = []
        hashes: list[NodeHash] = []
        for endpoint in client.endpoints:
            progress.update(f"asking {endpoint}")
            states.append(await _read_state(client.elsewhere(endpoint), revision, args.timeout))
            hashes.append(await _fetch_hash(client, endpoint, revision))
        evidence.states = [*evidence.states, *states]
        evidence.hashes = hashes

    status = run(args, action, is_write=False)
    # A lagging or compacted member rejects the read. That must not exit with 1, which means a failed check.
    return Exit.UNAVAILABLE if status == Exit.REFUSED else status


async def _read_state(member: Client, revision: int, timeout_s: float) -> State:
    """Read all keys of one member. While it lags behind `revision`, retry until the timeout."""
    import asyncio

    from kvstore.checking.acknowledged import State
    from kvstore.checking.history import Kv
    from kvstore.client import RequestRefused
    from kvstore.client.errors import FUTURE_REVISION_TEXT
    from quorumlog_cli.history.messages import kv_from

    deadline_s = time.monotonic() + timeout_s
    while True:
        kvs: dict[bytes, Kv] = {}
        async with member:
            try:
                async for page in member.range_pages(b"\0", b"\0", revision=revision, serializable=True):
                    kvs.update((kv.key, kv_from(kv)) for kv in page.kvs)
                return State(member.endpoints[0], revision, kvs)
            except RequestRefused as error:
                if error.message != FUTURE_REVISION_TEXT or time.monotonic() > deadline_s:
                    raise
        await asyncio.sleep(0.1)


async def _fetch_hash(client: Client, endpoint: str, revision: int) -> NodeHash:
    from kvstore.checking.equality import NodeHash

    response = await client.hash_kv(endpoint, revision=revision)
    return NodeHash(endpoint, response.hash_revision or revision, response.compact_revision, response.hash)


def _write_html(args: argparse.Namespace, report: Report) -> Exit:
    if args.html is None:
        return Exit.OK
    from kvstore.checking.history_timeline import draw

    name = "from standard input" if args.file == "-" else os.path.basename(args.file)
    page = draw(report, name).encode("utf-8", "backslashreplace")
    try:
        write_atomically(args.html, page)
    except OSError as error:
        complain(f"quorumlog {args.command}", f"checked, but {args.html}: {error.strerror or error}")
        return Exit.AFTERWARDS
    return Exit.OK


def _print(output: Output, report: Report, *, has_html: bool) -> None:
    if output.is_json:
        output.json(_json(report))
        return
    from kvstore.checking.describe import shown

    history = report.history
    output.line(
        f"{report.status}: {len(history.operations)} calls of "
        f"{len({one.process for one in history.operations})} clients: {history.count('ok')} acknowledged, "
        f"{history.count('fail')} refused, {history.count('info')} unknown"
    )
    output.table(
        ("CHECK", "OUTCOME", "OF"),
        [(check.name, check.status, shown(check.text)) for check in report.checks],
    )
    for violation in report.violations[:_VIOLATIONS_SHOWN]:
        output.line("")
        _print_violation(output, report, violation)
    if len(report.violations) > _VIOLATIONS_SHOWN:
        output.line(f"... and {len(report.violations) - _VIOLATIONS_SHOWN} more (-o json lists them all)")
    if report.hint:
        output.line("")
        output.line(report.hint)
    if report.violations and not has_html:
        output.line("")
        output.line("(--html FILE draws the history, with these calls marked)")


def _print_violation(output: Output, report: Report, violation: Violation) -> None:
    from kvstore.checking.describe import operation_text, shown

    output.line(f"{violation.kind}: {shown(violation.text)}")
    for operation in violation.operations[:_OPERATIONS_SHOWN]:
        output.line(f"  {operation_text(operation, _origin_ns(report))}")


def _origin_ns(report: Report) -> int:
    return min((one.call_ns for one in report.history.operations), default=0)


def _json(report: Report) -> dict[str, Any]:
    from kvstore.checking.describe import operation_text
    from kvstore.checking.history import is_final_read

    history, origin_ns = report.history, _origin_ns(report)
    fields: dict[str, Any] = {
        "verdict": report.status,
        "calls": len(history.operations),
        "acknowledged": history.count("ok"),
        "refused": history.count("fail"),
        "unknown": history.count("info"),
        "checks": [
            {"name": check.name, "outcome": check.status, "text": check.text} for check in report.checks
        ],
        "faults": [
            {
                "kind": violation.kind,
                "text": violation.text,
                "ids": [one.id for one in violation.operations if not is_final_read(one)],
                "operations": [operation_text(operation, origin_ns) for operation in violation.operations],
            }
            for violation in report.violations
        ],
        "hint": report.hint,
    }
    if report.resolution is not None:
        resolution = report.resolution
        fields["unknown_writes"] = {str(number): outcome for number, outcome in resolution.found.items()}
        fields["logs"] = {
            "commit_index": resolution.commit_index,
            "is_complete": resolution.is_complete,
            "missing_writes": resolution.missing,
            "other_writes": resolution.others,
        }
    return fields
