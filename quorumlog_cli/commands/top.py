"""top: shows live activity for each member of a cluster."""

from __future__ import annotations

import argparse
import math
import ssl
import time
from collections.abc import AsyncGenerator, Iterator, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import asdict, dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Any

from quorumlog._text.printable import printable
from quorumlog_cli.commands.doctor import tls_context
from quorumlog_cli.commands.status import role, size_text
from quorumlog_cli.console.arguments import add_command, duration_s
from quorumlog_cli.console.exits import Exit
from quorumlog_cli.console.format import columns
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.runner import run
from quorumlog_cli.console.screen import full_screen

if TYPE_CHECKING:
    from kvstore.client import Client
    from quorumlog_cli.doctor.observations import ClusterState

_HELP = """\
Show the members of a cluster, their request rates, the write latency, and whose disk is the slowest. One
endpoint is enough: it knows the other members. The display is updated until Ctrl-C; without a terminal it is
printed once. With -o json, each reading is a line.

All times are means since the last reading. BEHIND counts the entries that a member has not applied yet.
"""

_EXAMPLES = """\
examples:
  quorumlog top --interval 5s
  quorumlog top -o json | head -1        a single reading, for monitoring
"""

_SYNCS = "etcd_disk_wal_fsync_duration_seconds"
_COMMITTED = "quorumlog_write_committed_seconds"
_APPLIED = "quorumlog_write_applied_seconds"
_REQUESTS = "grpc_server_handled_total"


@dataclass(frozen=True, slots=True)
class MemberReading:
    """A member's activity since the last reading. Figures that it does not report are None."""

    name: str
    role: str
    requests_per_s: float | None = None
    sync_s: float | None = None
    """The mean duration of a log sync."""
    behind_entries: int | None = None
    size_bytes: int | None = None
    notes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Reading:
    time: str
    writes_per_s: float
    write_s: float | None
    """The mean time until a write is committed and applied."""
    slowest_disk: str | None
    """The member with the slowest log syncs."""
    members: tuple[MemberReading, ...]


def add_arguments(subparsers: Any) -> None:
    parser = add_command(
        subparsers, "top", run_top, "show the load and latency of each member, live", _HELP, _EXAMPLES
    )
    parser.add_argument(
        "--interval",
        metavar="TIME",
        type=duration_s,
        default=2.0,
        help="time between two readings (default: 2 s)",
    )


def run_top(args: argparse.Namespace) -> Exit:
    tls = tls_context(args)

    async def action(client: Client, output: Output) -> None:
        import asyncio

        async with aclosing(_readings(client, args.interval, args.timeout, tls)) as readings:
            if output.is_json:
                async for reading in readings:
                    output.json(asdict(reading))
                    output.flush()
            elif not output.is_terminal:
                output.text_lines(frame(await anext(readings)))
            else:
                first = await anext(readings)
                with full_screen(output) as show, suppress(asyncio.CancelledError):  # by Ctrl-C
                    show(list(frame(first)))
                    async for reading in readings:
                        show(list(frame(reading)))

    return run(args, action, is_write=False, default_output="table")


async def _readings(
    client: Client, interval_s: float, timeout_s: float, tls: ssl.SSLContext | None
) -> AsyncGenerator[Reading]:
    """Yield a reading after each interval. Raises Unavailable if no member responds initially."""
    import asyncio

    from kvstore.client import ClientError, Unavailable
    from quorumlog_cli.doctor.examination import examine

    previous, previous_s = await examine(client, timeout_s, tls, probe_reads=False), time.monotonic()
    if not previous.members:
        raise Unavailable(f"no member answers: {previous.observations[0].problem}", code="UNAVAILABLE")
    while True:
        await asyncio.sleep(interval_s)
        try:
            current, current_s = (await examine(client, timeout_s, tls, probe_reads=False), time.monotonic())
        except ClientError:  # the queried member just died; the next reading will show that
            continue
        yield compare(previous, current, current_s - previous_s, datetime.now().astimezone())
        previous, previous_s = current, current_s


def compare(before: ClusterState, now: ClusterState, elapsed_s: float, at: datetime) -> Reading:
    """Compute a reading from two samples of a cluster."""
    old = {observed.status.header.member_id: observed for observed in before.observations if observed.status}
    newest = max((status.raft_applied_index for status in now.statuses), default=0)
    members = []
    write_s = None
    for observed in now.observations:
        if observed.status is None:
            members.append(MemberReading(observed.endpoint, "unreachable", notes=(observed.problem,)))
            continue
        member_id = observed.status.header.member_id
        deltas = _deltas(old[member_id].metrics, observed.metrics) if member_id in old else {}
        if observed.status.is_leader:
            committed_s, applied_s = _mean(deltas, _COMMITTED), _mean(deltas, _APPLIED)
            write_s = None if committed_s is None else committed_s + (applied_s or 0)
        members.append(
            MemberReading(
                now.names.get(member_id, observed.endpoint),
                role(observed.status),
                requests_per_s=deltas[_REQUESTS] / elapsed_s if _REQUESTS in deltas else None,
                sync_s=_mean(deltas, _SYNCS),
                behind_entries=newest - observed.status.raft_applied_index,
                size_bytes=observed.status.db_size_bytes,
                notes=observed.status.errors,
            )
        )
    slowest = max(members, key=lambda member: member.sync_s or 0, default=None)
    return Reading(
        at.isoformat(timespec="seconds"),
        max(0, _revision(now) - _revision(before)) / elapsed_s,
        write_s,
        slowest.name if slowest and slowest.sync_s else None,
        tuple(sorted(members, key=lambda member: member.name)),
    )


def _deltas(old: Mapping[str, float], new: Mapping[str, float]) -> Mapping[str, float]:
    """Return the increase in each counter, omitting counters that a restart reset."""
    return {name: value - old[name] for name, value in new.items() if value >= old.get(name, math.inf)}


def _mean(deltas: Mapping[str, float], histogram: str) -> float | None:
    count = deltas.get(f"{histogram}_count")
    return deltas[f"{histogram}_sum"] / count if count and f"{histogram}_sum" in deltas else None


def _revision(state: ClusterState) -> int:
    return max((status.header.revision for status in state.statuses), default=0)


def frame(reading: Reading) -> Iterator[str]:
    """Yield the lines of one screen."""
    slowest = f", slowest disk: {printable(reading.slowest_disk)}" if reading.slowest_disk else ""
    latency = f", {_ms(reading.write_s)} each" if reading.write_s is not None else ""
    yield f"{reading.time[11:19]}  {_rate(reading.writes_per_s)} writes a second{latency}{slowest}"
    yield ""
    header = ("MEMBER", "ROLE", "REQUESTS/S", "LOG SYNC", "BEHIND", "SIZE", "NOTE")
    yield from columns([header, *map(_row, reading.members)])


def _row(member: MemberReading) -> Sequence[str]:
    return (
        printable(member.name),
        member.role,
        _rate(member.requests_per_s),
        _ms(member.sync_s),
        "-" if member.behind_entries is None else str(member.behind_entries),
        "-" if member.size_bytes is None else size_text(member.size_bytes),
        printable("; ".join(member.notes)),
    )


def _rate(per_s: float | None) -> str:
    return "-" if per_s is None else f"{per_s:,.0f}" if per_s >= 10 else f"{per_s:.1f}"


def _ms(seconds: float | None) -> str:
    return "-" if seconds is None else f"{seconds * 1000:.1f} ms"
