"""compact and defrag: free space."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Any

from quorumlog_cli.console.arguments import add_command, count
from quorumlog_cli.console.exits import Exit, complain, login_hint, without_etcd_prefix
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.runner import with_client

if TYPE_CHECKING:
    from kvstore.client import Client

_HELP = """\
Drop the history before REVISION, or all history. Every key keeps its current value. Each member then frees
the space in the background.
"""

_EXAMPLES = """\
examples:
  quorumlog compact                              everything that was overwritten or deleted so far
  quorumlog compact 4711                         reads at revision 4711 and later still work
  quorumlog compact --physical --timeout 10m     wait until the contacted member has freed the space
"""

_DEFRAG_HELP = """\
Make every endpoint give unused space back to its disk. A quorumlog member does this automatically after a
compaction, and keeps serving. It answers when it is done, or else shortly before --timeout, and then finishes
in the background. An etcd member needs this command, and blocks all requests until it is done.
"""

_DEFRAG_EXAMPLES = """\
example:
  quorumlog compact && quorumlog defrag --timeout 1m
"""


def add_arguments(subparsers: Any) -> None:
    parser = add_command(
        subparsers, "compact", run_compact, "drop old history to free space", _HELP, _EXAMPLES
    )
    parser.add_argument(
        "revision",
        metavar="REVISION",
        nargs="?",
        type=count,
        help="oldest revision to keep (default: the current one)",
    )
    parser.add_argument(
        "--physical", action="store_true", help="wait until the contacted member has freed the space"
    )

    add_command(
        subparsers, "defrag", run_defrag, "return unused space to the disk", _DEFRAG_HELP, _DEFRAG_EXAMPLES
    )


@with_client(is_write=True)
async def run_compact(args: argparse.Namespace, client: Client, output: Output) -> None:
    from kvstore.client import RequestRefused
    from kvstore.client.errors import COMPACTED_TEXT

    revision = args.revision
    if revision is None:
        revision = (await client.range(b"\0", keys_only=True)).header.revision
    try:
        await client.compact(revision, physical=args.physical)
    except RequestRefused as error:
        # It is not an error if the current revision is already compacted: there is nothing to drop.
        if args.revision is not None or error.message != COMPACTED_TEXT:
            raise
    output.result(f"compacted revision {revision}", json={"revision": revision})


@with_client(is_write=False)
async def run_defrag(args: argparse.Namespace, client: Client, output: Output) -> Exit:
    from kvstore.client import ClientError

    failed = []
    for endpoint in client.endpoints:  # one at a time: defragmenting blocks an etcd member
        try:
            await client.defragment(endpoint)
        except ClientError as error:
            failed.append(error)
            complain(
                "quorumlog defrag", f"{endpoint}: {without_etcd_prefix(error.message)}{login_hint(error)}"
            )
        else:
            if not output.is_json:
                output.line(f"defragmented {endpoint}")
    if output.is_json:
        output.json({"defragmented": len(client.endpoints) - len(failed), "failed": len(failed)})
    if not failed:
        return Exit.OK
    return Exit.UNAVAILABLE if all(error.retryable for error in failed) else Exit.REFUSED
