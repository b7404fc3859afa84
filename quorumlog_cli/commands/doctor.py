"""doctor: what is wrong, and what to do about it."""

from __future__ import annotations

import argparse
import ssl
from typing import TYPE_CHECKING, Any

from ngrpc.tls import channel_credentials
from quorumlog_cli.commands.wal import inspect
from quorumlog_cli.console.arguments import add_command, tls_files
from quorumlog_cli.console.exits import Exit, UsageError, complain
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.runner import print_locally, run

if TYPE_CHECKING:
    from collections.abc import Sequence

    from kvstore.client import Client
    from quorumlog_cli.doctor.findings import Finding

_HELP = """\
Examine a running cluster, or the data directory DIR of a member. Print what is wrong, and what to do about
it. Nothing is changed. One endpoint is enough: it knows the other members. If it is a node of a local cluster
and does not answer, the other nodes are asked. A line on standard error says which losses of members and
zones the cluster survives. It does not affect the exit status.
"""
_EPILOG = """\
examples:
  quorumlog doctor --endpoints 10.0.0.1:2379
  quorumlog doctor n1.data
  quorumlog doctor -o json                      # for monitoring

exit status:
  0  all is well, or the findings can wait (in JSON: "urgent": false)
  1  something needs attention
  2  bad argument
  3  no member answers
"""

_SOUND = "the log is sound, and the disk has room. If the member still exits, its last log lines say why"
"""The doctor does not open the state: that would change it."""


def add_arguments(subparsers: Any) -> None:
    parser = add_command(
        subparsers, "doctor", run_doctor, "find out what is wrong, and what to do", _HELP, _EPILOG
    )
    parser.add_argument("dir", metavar="DIR", nargs="?", help="data directory of a member")


def run_doctor(args: argparse.Namespace) -> Exit:
    return _cluster(args) if args.dir is None else _directory(args)


def _directory(args: argparse.Namespace) -> Exit:
    from quorumlog_cli.doctor.directory import diagnose

    found = diagnose(inspect(args.dir))
    printed = print_locally(args, lambda output: _show(output, found, _SOUND), default_output="table")
    return printed if printed != Exit.OK else _status(found)


def _cluster(args: argparse.Namespace) -> Exit:
    async def action(client: Client, output: Output) -> Exit:
        from quorumlog_cli.cluster.discovery import other_local_nodes
        from quorumlog_cli.doctor.cluster import diagnose
        from quorumlog_cli.doctor.examination import examine
        from quorumlog_cli.doctor.tolerance import describe_tolerance

        tls = tls_context(args)
        facts = await examine(client, args.timeout, tls)
        asked = [seen.endpoint for seen in facts.seen]
        if not facts.members and (others := other_local_nodes(asked)):
            async with client.elsewhere([*others, *asked]) as wider:
                facts = await examine(wider, args.timeout, tls)
        found = diagnose(facts)
        _show(output, found, "all is well")
        output.flush()
        if not output.is_json and (tolerance := describe_tolerance(facts)):
            complain("quorumlog doctor", tolerance)  # scripts compare standard output with "all is well"
        voters = sum(not member.is_learner for member in facts.members)
        if not (found or output.is_json or voters % 2):  # no finding: monitors expect none of such a cluster
            complain("quorumlog doctor", f"{voters} voters tolerate no more failures than {voters - 1}")
        return _status(found) if any(seen.status for seen in facts.seen) else Exit.UNAVAILABLE

    return run(args, action, is_write=False, default_output="table")


def tls_context(args: argparse.Namespace) -> ssl.SSLContext | None:
    """Return what HTTPS connections to members need; None without TLS files. Raises UsageError."""
    authorities, certificate, key = tls_files(args)
    if not (authorities or certificate):
        return None
    try:
        return channel_credentials(authorities, certificate, key)
    except (OSError, ValueError) as error:
        raise UsageError(f"the TLS files cannot be used: {error}") from None


def _status(found: Sequence[Finding]) -> Exit:
    return Exit.REFUSED if any(finding.is_urgent for finding in found) else Exit.OK


def _show(output: Output, found: Sequence[Finding], otherwise: str) -> None:
    if output.is_json:
        output.json(
            [
                {
                    "where": one.where,
                    "what": one.what,
                    "advice": one.advice,
                    "section": one.section.heading if one.section else None,
                    "page": one.section.page if one.section else None,
                    "urgent": one.is_urgent,
                }
                for one in found
            ]
        )
        return
    if not found:
        output.line(otherwise)
    for number, finding in enumerate(found):
        if number:
            output.line("")
        output.line(f"{finding.where}: {finding.what}" if finding.where else finding.what)
        output.line(f"    {finding.advice}")
        if finding.section:
            output.line(f'    See "{finding.section.heading}" in {finding.section.command}.')
