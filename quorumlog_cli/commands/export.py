"""export: prints a range of keys as a file that `import` reads."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Any

from quorumlog_cli.commands.key_scan import RESPONSE_BYTES_MAX, KeyScan, add_scan_options
from quorumlog_cli.commands.kv import bounds
from quorumlog_cli.console.arguments import add_command
from quorumlog_cli.console.exits import Exit, complain
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.progress import Progress
from quorumlog_cli.console.runner import run

if TYPE_CHECKING:
    from kvstore.client import Client, KeyValue

_COMMAND = "quorumlog export"

_HELP = """\
Print all keys, or KEY, or the keys from KEY up to but excluding RANGE_END, as they are at one revision.
`quorumlog import` reads the result.

It is text that you can diff and edit: one line of JSON for each key, in the order of the keys. Binary data is
in base64. The line of a key with a lease also has its TTL and its origin. History and users are not exported:
for a backup, use `quorumlog snapshot save`.
"""

_EXAMPLES = """\
examples:
  quorumlog export > all.jsonl
  quorumlog export users/ --prefix > users.jsonl
  quorumlog export users/ --prefix --rev 42 | diff - users.jsonl      what has changed since revision 42
"""


def add_arguments(subparsers: Any) -> None:
    parser = add_command(subparsers, "export", run_export, "print keys as an editable file", _HELP, _EXAMPLES)
    parser.add_argument(
        "key", metavar="KEY", nargs="?", help="the key, or the beginning of a range (default: all keys)"
    )
    parser.add_argument(
        "range_end", metavar="RANGE_END", nargs="?", help="the end of the range, which is not included"
    )
    parser.add_argument("--prefix", action="store_true", help="select all keys that begin with KEY")
    parser.add_argument("--from-key", action="store_true", help="select all keys from KEY on")
    add_scan_options(parser)
    parser.add_argument("--hex", action="store_true", help="KEY and RANGE_END are hexadecimal")


def run_export(args: argparse.Namespace) -> Exit:
    from kvstore.client.pager import convert_while_reading
    from kvstore.client.source import fetch_source
    from quorumlog_cli.exports import formats
    from quorumlog_cli.exports.leases import for_each_lease

    if args.key is None:
        args.key, args.prefix = "", args.prefix or not args.from_key
    key, range_end = bounds(args, is_hex=args.hex)

    async def action(client: Client, output: Output) -> None:
        counted = await client.range(key, range_end, revision=args.rev, count_only=True)
        revision = args.rev or counted.header.revision
        scan = KeyScan(client, key, range_end, revision=revision, include_reserved=args.include_reserved)
        source = await fetch_source(client._calls)
        output.line(formats.first_line(revision))
        exported, ttls = 0, {0: 0}

        def format_entry(kv: KeyValue) -> bytes:
            restored_from = source.cluster_at(kv.mod_revision) if kv.lease else 0
            return formats.entry_line(kv, ttls[kv.lease], counted.header.cluster_id, restored_from).encode()

        async def format_page(kvs: list[KeyValue]) -> list[bytes]:
            new_leases = {kv.lease for kv in kvs if kv.lease not in ttls}
            for lease, status in (await for_each_lease(client.lease_status, new_leases)).items():
                ttls[lease] = status.ttl_s if status else 0
            return list(map(format_entry, kvs))

        with Progress() as progress:
            async for lines in convert_while_reading(
                (list(page) async for page in scan.pages()), format_page
            ):
                output.lines(lines)
                exported += len(lines)
                if lines and not output.is_terminal:
                    progress.bar("exporting", exported / counted.count)
        output.line(formats.LAST_LINE)
        if scan.has_hidden:
            complain(_COMMAND, "note: left out the coordinator's records; --include-reserved exports them")
        elif not exported:
            hint = "" if range_end else "; --prefix selects all keys that begin with KEY"
            complain(_COMMAND, f"note: no key was found{hint}")

    return run(args, action, is_write=False, response_bytes_max=RESPONSE_BYTES_MAX)
