"""status and sessions: the state of each endpoint, and whether the cluster offers exactly-once writes."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from quorumlog._text.printable import printable
from quorumlog_cli.console import output as out
from quorumlog_cli.console.arguments import add_command, add_group
from quorumlog_cli.console.exits import Exit, complain, without_etcd_prefix
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.runner import with_client

if TYPE_CHECKING:
    from kvstore.client import Client, ClientError, Member, MemberStatus

_STATUS_HELP = """\
Ask every endpoint for its own view, and print a row for each: member id, version of etcd's API, role, Raft
term, highest applied index, revision, size of the store on disk, and release of quorumlog ("-" for etcd).
If an endpoint does not answer, its row has the reason.
The table also has the storage format and the member's name. Below it, standard error says why the leader last
changed, and whether some members were not asked.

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
    from kvstore.client import ClientError, MemberStatus
    from quorumlog_cli.member_status import list_members, query_endpoints, query_members

    answers, members = await query_members(client) if args.cluster else (await query_endpoints(client), ())
    if output.is_json:
        output.json([_status_entry(endpoint, answer) for endpoint, answer in answers.items()])
    elif output.is_table:
        # A learner lists no members, and the client would retry until its timeout.
        has_voter = any(isinstance(a, MemberStatus) and not a.is_learner for a in answers.values())
        if has_voter and not args.cluster:
            with suppress(ClientError):  # the table is of use without names, too
                members = await list_members(client, answers)
        _status_table(output, answers, members)
        output.flush()
        if reason := _leader_reason(answers, members):
            print(printable(reason), file=sys.stderr)
        if not args.cluster and (asked := _count_asked(answers)) < len(members):
            complain(
                "quorumlog status", f"asked only {asked} of {len(members)} members; add --cluster to ask all"
            )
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
    "NAME",
    "NOTE",
)


def _status_table(
    output: Output, answers: Mapping[str, MemberStatus | ClientError], members: Sequence[Member]
) -> None:
    from kvstore.client import MemberStatus

    rows = []
    for endpoint, answer in answers.items():
        *cells, note = _status_cells(endpoint, answer)
        storage_format = answer.storage_format if isinstance(answer, MemberStatus) else 0
        name = _name_at(endpoint, answer, members)
        rows.append((*cells, str(storage_format or "-"), name, without_etcd_prefix(note)))
    width = len(_STATUS_HEADER) if any(row[-1] for row in rows) else len(_STATUS_HEADER) - 1
    output.table(_STATUS_HEADER[:width], [row[:width] for row in rows])


def _name_at(endpoint: str, answer: MemberStatus | ClientError, members: Sequence[Member]) -> str:
    """Return the name of the member that answered, or else of the one that advertises this endpoint."""
    from kvstore.client import MemberStatus

    if isinstance(answer, MemberStatus):
        found = [member for member in members if member.member_id == answer.header.member_id]
    else:
        address = endpoint.rpartition("://")[2]
        found = [
            member for member in members if any(url.endswith(f"://{address}") for url in member.client_urls)
        ]
    return (found[0].name if len(found) == 1 else "") or "-"


def _count_asked(answers: Mapping[str, MemberStatus | ClientError]) -> int:
    """Return the number of members that were asked. Several endpoints may lead to the same one."""
    from kvstore.client import MemberStatus

    return len({a.header.member_id if isinstance(a, MemberStatus) else e for e, a in answers.items()})


def _leader_reason(
    answers: Mapping[str, MemberStatus | ClientError], members: Sequence[Member]
) -> str | None:
    """Explain why the latest known leader was elected; None if no endpoint reports a reason."""
    from kvstore.client import MemberStatus

    statuses = [item for item in answers.values() if isinstance(item, MemberStatus) and item.leader_reason]
    if not statuses:
        return None
    newest = max(statuses, key=lambda answer: answer.raft_term)
    name = next((member.name for member in members if member.member_id == newest.leader), "")
    return (
        f"{name or f'{newest.leader:x}'} is the leader. It called the election of term {newest.raft_term} "
        f"because {newest.leader_reason}"
    )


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
