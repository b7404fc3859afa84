"""status and sessions: the state of each endpoint, and whether the cluster offers exactly-once writes."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from quorumlog._text.printable import printable
from quorumlog_cli.console import output as out
from quorumlog_cli.console.arguments import add_command, add_group
from quorumlog_cli.console.exits import Exit, complain
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.runner import with_client

if TYPE_CHECKING:
    from kvstore.client import Client, ClientError, MemberStatus

_STATUS_HELP = """\
Ask every endpoint for its own view, and print a row for each: member id, version of etcd's API, role, Raft
term, highest applied index, revision, size of the store on disk, and release of quorumlog ("-" for etcd).
If an endpoint does not answer, its row has the reason.
The table also has the storage format. Below it, a line on standard error says why the leader last changed.

Exit status 0: every endpoint answered and knows a leader. 3: an endpoint did not answer, or knows no leader.
"""

_DOCTOR_HINT = ": `quorumlog doctor` says what to do"

_STATUS_EXAMPLES = """\
examples:
  quorumlog status --endpoints 127.0.0.1:2379,127.0.0.1:2389,127.0.0.1:2399
  quorumlog status --cluster                     all members, not only the endpoints
  quorumlog status -o json
"""
_SESSIONS_HELP = """\
With sessions, the commands and the Python client retry a put, del or txn until their timeout, and it takes
effect exactly once. Sessions are enabled automatically as soon as all members support them.
"""

_SESSIONS_EXAMPLES = """\
examples:
  quorumlog sessions status
"""


def add_arguments(subparsers: Any) -> None:
    status = add_command(
        subparsers, "status", run_status, "show the state of each endpoint", _STATUS_HELP, _STATUS_EXAMPLES
    )
    status.add_argument(
        "--cluster", action="store_true", help="ask all members that the endpoints know, like etcdctl"
    )
    commands = add_group(
        subparsers, "sessions", "show whether writes are exactly-once", _SESSIONS_HELP, _SESSIONS_EXAMPLES
    )
    add_command(commands, "sessions status", run_sessions, "show whether sessions are enabled")


@with_client(is_write=False, default_output="table")
async def run_status(args: argparse.Namespace, client: Client, output: Output) -> Exit:
    from kvstore.client import ClientError
    from quorumlog_cli.member_status import query_endpoints, query_members

    answers = (await query_members(client))[0] if args.cluster else await query_endpoints(client)
    if output.is_json:
        output.json([_status_entry(endpoint, answer) for endpoint, answer in answers.items()])
    elif output.is_table:
        _status_table(output, answers)
        if reason := _leader_reason(answers):
            output.flush()
            print(printable(reason), file=sys.stderr)
    else:
        for endpoint, answer in answers.items():
            output.line(", ".join(_status_cells(endpoint, answer)))
    unreachable = [endpoint for endpoint, answer in answers.items() if isinstance(answer, ClientError)]
    if unreachable:
        complain(
            "quorumlog status", f"{len(unreachable)} of {len(answers)} endpoints did not answer{_DOCTOR_HINT}"
        )
        return Exit.UNAVAILABLE
    leaderless = [e for e, a in answers.items() if not isinstance(a, ClientError) and not a.leader]
    if leaderless:
        complain("quorumlog status", f"no leader is known to {', '.join(leaderless)}{_DOCTOR_HINT}")
        return Exit.UNAVAILABLE
    return Exit.OK


_STATUS_HEADER = (
    "ENDPOINT",
    "ID",
    "VERSION",
    "ROLE",
    "TERM",
    "APPLIED",
    "REVISION",
    "SIZE",
    "RELEASE",
    "FORMAT",
    "NOTE",
)


def _status_table(output: Output, answers: Mapping[str, MemberStatus | ClientError]) -> None:
    from kvstore.client import MemberStatus

    rows = []
    for endpoint, answer in answers.items():
        *cells, note = _status_cells(endpoint, answer)
        storage_format = answer.storage_format if isinstance(answer, MemberStatus) else 0
        rows.append((*cells, str(storage_format or "-"), note))
    width = len(_STATUS_HEADER) if any(row[-1] for row in rows) else len(_STATUS_HEADER) - 1
    output.table(_STATUS_HEADER[:width], [row[:width] for row in rows])


def _leader_reason(answers: Mapping[str, MemberStatus | ClientError]) -> str | None:
    """Explain why the latest known leader was elected; None if no endpoint reports a reason."""
    from kvstore.client import MemberStatus

    statuses = [item for item in answers.values() if isinstance(item, MemberStatus) and item.leader_reason]
    if not statuses:
        return None
    newest = max(statuses, key=lambda answer: answer.raft_term)
    return f"{newest.leader:x} leads term {newest.raft_term} because {newest.leader_reason}"


def _status_cells(endpoint: str, answer: MemberStatus | ClientError) -> tuple[str, ...]:
    from kvstore.client import ClientError

    if isinstance(answer, ClientError):
        return (endpoint, "-", "-", "-", "-", "-", "-", "-", "-", f"unreachable: {answer.message}")
    return (
        endpoint,
        f"{answer.header.member_id:x}",
        answer.version,
        role(answer),
        str(answer.raft_term),
        str(answer.raft_applied_index),
        str(answer.header.revision),
        size_text(answer.db_size_bytes),
        answer.release or "-",
        "; ".join(answer.errors),
    )


def role(status: MemberStatus) -> str:
    if status.is_learner:
        return "learner"
    if not status.leader:
        return "no leader"
    return "leader" if status.is_leader else "follower"


def size_text(size_bytes: int) -> str:
    """Return a human-readable size. The units are powers of 1000, as in etcdctl."""
    size = float(size_bytes)
    for unit in ("B", "kB", "MB", "GB"):
        if size < 1000:
            return f"{size:.0f} {unit}" if unit == "B" or size >= 10 else f"{size:.1f} {unit}"
        size /= 1000
    return f"{size:.1f} TB"


def _status_entry(endpoint: str, answer: MemberStatus | ClientError) -> dict[str, Any]:
    from kvstore.client import ClientError

    if isinstance(answer, ClientError):
        return {"Endpoint": endpoint, "Error": {"code": answer.code, "message": answer.message}}
    return {"Endpoint": endpoint, "Status": out.status_json(answer)}


@with_client(is_write=False)
async def run_sessions(args: argparse.Namespace, client: Client, output: Output) -> None:
    is_enabled = await client.sessions_enabled()
    output.result(
        "sessions are enabled" if is_enabled else "sessions are not enabled", json={"enabled": is_enabled}
    )
