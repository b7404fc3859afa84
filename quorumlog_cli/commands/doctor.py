"""doctor: diagnoses problems, and suggests fixes."""

from __future__ import annotations

import argparse
import ssl
import sys
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from ngrpc.tls.credentials import channel_credentials
from quorumlog_cli.commands.wal import inspect
from quorumlog_cli.console.arguments import add_command, tls_files
from quorumlog_cli.console.exits import Exit, UsageError, complain, without_etcd_prefix
from quorumlog_cli.console.hints import pasteable, pasteable_advice
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.runner import print_locally, with_client
from quorumlog_server.member_names import with_names

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from kvstore.client import Client
    from quorumlog_cli.doctor.findings import Finding
    from quorumlog_cli.doctor.tolerance import Tolerance

_HELP = """\
Examine a running cluster, or the data directory DIR of a member. Print what is wrong, and what to do about
it. Nothing is changed. One endpoint is enough: it knows the other members. If it belongs to a local cluster
and does not answer, the other members are asked.

If standard error is a terminal, or something needs attention, notes on it say which member and zone
failures the cluster survives, and where a voter would be better placed. They do not affect the exit status.
"""
_EPILOG = """\
examples:
  quorumlog doctor --endpoints 10.0.0.1:2379
  quorumlog doctor n1.data
  quorumlog doctor -o json                      # for monitoring
  quorumlog doctor -o json --tolerance          # also which failures the cluster survives

exit status:
  0  all is well, or the findings can wait (in JSON: "urgent": false)
  1  something needs attention
  2  bad argument
  3  no member answers
"""

_CLUSTER_OK = "all is well"
_DIR_OK = "the log is sound, and the disk has room. If the member still exits, its last log lines say why"
"""This message does not cover the member's state, which `doctor` cannot open without modifying it."""


def add_arguments(subparsers: Any) -> None:
    parser = add_command(
        subparsers, "doctor", run_doctor, "find out what is wrong, and what to do", _HELP, _EPILOG
    )
    parser.add_argument("dir", metavar="DIR", nargs="?", help="data directory of a member")
    parser.add_argument(
        "--tolerance",
        action="store_true",
        help="print which failures the cluster survives to standard output. The JSON is then an object with "
        "`findings` and `tolerance`",
    )


def run_doctor(args: argparse.Namespace) -> Exit:
    return _examine_cluster(args) if args.dir is None else _examine_directory(args)


def _examine_directory(args: argparse.Namespace) -> Exit:
    from quorumlog_cli.doctor.directory import diagnose

    if args.tolerance:
        raise UsageError("--tolerance needs a running cluster: leave out DIR")
    findings = diagnose(inspect(args.dir))
    print_status = print_locally(
        args, lambda output: _show(output, findings, _DIR_OK, {}), default_output="table"
    )
    return print_status if print_status != Exit.OK else _exit_status(findings)


@with_client(is_write=False, default_output="table")
async def _examine_cluster(args: argparse.Namespace, client: Client, output: Output) -> Exit:
    from quorumlog_cli.cluster.record import other_local_nodes
    from quorumlog_cli.doctor.cluster import diagnose
    from quorumlog_cli.doctor.examination import examine
    from quorumlog_cli.doctor.tolerance import find_tolerance

    tls = tls_context(args)
    state = await examine(client, args.timeout, tls)
    queried = [observed.endpoint for observed in state.observations]
    if not state.members and (others := other_local_nodes(queried)):
        async with client.elsewhere([*others, *queried]) as local_client:
            state = await examine(local_client, args.timeout, tls)
    findings, tolerance = diagnose(state), find_tolerance(state)
    status = _exit_status(findings) if state.statuses else Exit.UNAVAILABLE
    if args.tolerance:
        if output.is_json:
            output.json(
                {"findings": _as_json(findings), "tolerance": asdict(tolerance) if tolerance else None}
            )
        else:
            _show(output, findings, _CLUSTER_OK, state.names)
            output.text_lines(_tolerance_notes(tolerance))
        return status
    _show(output, findings, _CLUSTER_OK, state.names)
    output.flush()
    # Scripts compare standard output with "all is well", and cron mails whatever else is printed.
    if not output.is_json and (status != Exit.OK or (sys.stderr is not None and sys.stderr.isatty())):
        for note in _tolerance_notes(tolerance):
            complain("quorumlog doctor", note)
    return status


def tls_context(args: argparse.Namespace) -> ssl.SSLContext | None:
    """Return the TLS context for HTTPS connections to members; None without TLS files. Raises UsageError."""
    authorities, certificate, key = tls_files(args)
    if not (authorities or certificate):
        return None
    try:
        return channel_credentials(authorities, certificate, key)
    except (OSError, ValueError) as error:
        raise UsageError(f"the TLS files cannot be used: {error}") from None


def _exit_status(findings: Sequence[Finding]) -> Exit:
    return Exit.REFUSED if any(finding.is_urgent for finding in findings) else Exit.OK


def _tolerance_notes(tolerance: Tolerance | None) -> list[str]:
    from quorumlog_cli.doctor.tolerance import describe_tolerance

    return [describe_tolerance(tolerance), *tolerance.advice] if tolerance else []


def _as_json(findings: Sequence[Finding]) -> list[dict[str, object]]:
    return [
        {
            "where": finding.where,
            "what": finding.what,
            "advice": finding.advice,
            "section": finding.section.heading if finding.section else None,
            "page": finding.section.page if finding.section else None,
            "urgent": finding.is_urgent,
        }
        for finding in findings
    ]


def _show(
    output: Output, findings: Sequence[Finding], healthy_message: str, names: Mapping[int, str]
) -> None:
    if output.is_json:
        output.json(_as_json(findings))
        return
    if not findings:
        output.line(healthy_message)
    for number, finding in enumerate(findings):
        if number:
            output.line("")
        what = f"{finding.where}: {finding.what}" if finding.where else finding.what
        output.line(pasteable(with_names(without_etcd_prefix(what), names)))
        output.line(f"    {pasteable_advice(finding.advice)}")
        if finding.section:
            output.line(pasteable(f'    See "{finding.section.heading}" in {finding.section.command}.'))
