"""import: checks a file of keys, and then writes them."""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, Any

from kvstore.key_ranges import RESERVED_PREFIX
from quorumlog_cli.commands.key_scan import RESPONSE_BYTES_MAX
from quorumlog_cli.console.ack_options import describe_unmet
from quorumlog_cli.console.arguments import (
    add_command,
    add_repair_option,
    input_name,
    open_input,
    tls_files,
)
from quorumlog_cli.console.exits import Exit, UsageError, complain, login_hint, without_etcd_prefix
from quorumlog_cli.console.login import user_name
from quorumlog_cli.console.output import Output, number_of_keys
from quorumlog_cli.console.progress import Progress
from quorumlog_cli.console.runner import run

if TYPE_CHECKING:
    from kvstore.client import Client, ClientError
    from quorumlog_cli.exports.formats import FileLease
    from quorumlog_cli.exports.importer import Change, Importer
    from quorumlog_cli.exports.spool import Spool

_COMMAND = "quorumlog import"

_JSON_KEYS_MAX = 1000
"""The maximum number of keys of each kind in a dry run's JSON, which is built in memory."""

_HELP = """\
Write the keys of a file from `quorumlog export`, `etcdctl get -w json` or `consul kv export`. Existing keys
are overwritten, and none is deleted. The whole file and your permissions are checked before the first write.

Up to 128 keys and 1 MiB are written atomically. A larger import that fails midway says how far it got, and
exits with 4. Run it again to finish it.

A key keeps its lease. A lease from another cluster starts with its full TTL; if the file does not have that
TTL, the import is refused. A lease from this cluster or its backup is not extended, and if it has ended, its
keys are skipped. The coordinator's records are skipped, unless you pass --repair.
"""

_EXAMPLES = """\
examples:
  quorumlog import users.jsonl --dry-run
  quorumlog import users.jsonl
  etcdctl --endpoints old:2379 get users/ --prefix -w json | quorumlog import
  consul kv export users/ | quorumlog import
"""


def add_arguments(subparsers: Any) -> None:
    parser = add_command(subparsers, "import", run_import, "write the keys of a file", _HELP, _EXAMPLES)
    parser.add_argument("file", metavar="FILE", nargs="?", help="the file (default, or -: standard input)")
    parser.add_argument(
        "--dry-run",
        action="store_true",
        help="check the file, and list the keys that would be created or changed",
    )
    leases = parser.add_mutually_exclusive_group()
    leases.add_argument(
        "--skip-missing-leases",
        action="store_true",
        help="do not grant or renew leases; skip keys whose lease is missing from the cluster",
    )
    leases.add_argument(
        "--drop-leases", action="store_true", help="write all keys without a lease, so that none expires"
    )
    add_repair_option(parser)


def run_import(args: argparse.Namespace) -> Exit:
    import asyncio

    from kvstore.client import ClientError
    from quorumlog_cli.exports.importer import Importer
    from quorumlog_cli.exports.leases import ImportLeases
    from quorumlog_cli.exports.spool import Spool

    async def action(client: Client, output: Output) -> Exit:
        _, certificate, _ = tls_files(args)
        leases = ImportLeases(
            client, file_leases, user=user_name(args, certificate), skips_missing=args.skip_missing_leases
        )
        importer = Importer(client, spool, leases, repair=args.repair)
        try:
            with Progress() as progress:
                await importer.check(partial(progress.bar, "checking"))
            text, details = await (_preview(importer, output) if args.dry_run else _write(importer))
        except ClientError as error:
            return _report_failure(args, importer, spool, error)
        except asyncio.CancelledError:
            if importer.written and not args.dry_run:
                complain(_COMMAND, _progress_text(importer, spool))
            raise
        if output.is_json:
            skipped = {"skipped_leased": importer.skipped, "skipped_reserved": reserved}
            output.json({"dry_run": args.dry_run, "keys": importer.written, **details, **skipped})
        else:
            output.line(text)
        _print_notes(importer, reserved)
        return Exit.UNMET if importer.has_policy_error else Exit.OK

    with closing(Spool()) as spool:
        file_leases, reserved = _check(args, spool)
        return run(args, action, is_write=not args.dry_run, response_bytes_max=RESPONSE_BYTES_MAX)


def _check(args: argparse.Namespace, spool: Spool) -> tuple[Mapping[int, FileLease], int]:
    """Read the whole file into `spool`. Return its leases, and the number of reserved keys skipped. Raises
    UsageError."""
    from quorumlog_cli.exports.formats import Reader
    from quorumlog_cli.exports.json_stream import InvalidFile

    reserved = 0
    try:
        with open_input(args.file) as file, Progress() as progress:
            reader = Reader(file)
            for entry in reader.entries():
                if entry.key.startswith(RESERVED_PREFIX) and not args.repair:
                    reserved += 1
                else:
                    spool.add(entry._replace(lease=0) if args.drop_leases else entry)
                progress.update(f"checking: {spool.count:,} keys")
    except InvalidFile as error:
        raise UsageError(f"nothing was written: {input_name(args.file)}: {error}") from None
    for note in sorted(reader.notes):
        complain(_COMMAND, f"note: {note}")
    return reader.leases, reserved


async def _write(importer: Importer) -> tuple[str, dict[str, Any]]:
    """Write the keys. Return the summary as text, and as fields for JSON."""
    with Progress() as progress:
        await importer.write(partial(progress.bar, "importing"))
    first, last = importer.first_revision, importer.last_revision
    text = f"imported {number_of_keys(importer.written)}"
    if not first:
        return text, {}
    revisions = f"revision {first}" if first == last else f"revisions {first} to {last}"
    return f"{text} in {revisions}", {"first_revision": first, "last_revision": last}


async def _preview(importer: Importer, output: Output) -> tuple[str, dict[str, Any]]:
    """List the keys that would change. Return the summary as text, and as fields for JSON."""
    changes: dict[str, Any] = {kind: {"count": 0, "keys": []} for kind in ("create", "change")}

    def on_change(kind: Change, key: bytes) -> None:
        changes[kind]["count"] += 1
        if not output.is_json:
            output.line(f"{kind}: {key.decode(errors='surrogateescape')}")
        elif changes[kind]["count"] <= _JSON_KEYS_MAX:
            changes[kind]["keys"].append(key)

    def on_progress(done: float) -> None:
        if not output.is_terminal:
            progress.bar("comparing", done)

    with Progress() as progress:
        await importer.preview(on_change, on_progress)
    new, existing = importer.written - importer.existing, importer.existing
    text = f"would import {number_of_keys(importer.written)}: {new} new, {existing} existing"
    return text, {"new": new, "existing": existing, **changes}


def _print_notes(importer: Importer, reserved: int) -> None:
    if missing := importer.leases.missing:
        complain(_COMMAND, f"note: the cluster lacked {missing} of the leases; each starts with its full TTL")
    if importer.skipped:
        complain(
            _COMMAND,
            f"note: skipped {number_of_keys(importer.skipped)} whose lease has ended or belongs to "
            "another cluster; with --drop-leases, such keys are imported and never expire",
        )
    if reserved:
        complain(
            _COMMAND,
            f"note: skipped {number_of_keys(reserved)} below {RESERVED_PREFIX.decode()}, "
            "the coordinator's records",
        )
    if importer.unmet_ack is not None:
        complain(_COMMAND, describe_unmet(importer.unmet_ack))


def _report_failure(args: argparse.Namespace, importer: Importer, spool: Spool, error: ClientError) -> Exit:
    """Report where the import stopped. Exit statuses 1 and 3 guarantee that nothing was written."""
    from kvstore.client import RequestRefused

    is_partial = importer.written > 0 and not args.dry_run
    if not is_partial and not isinstance(error, RequestRefused):
        raise error
    location = f"{input_name(args.file)}: line {importer.line}"
    if not is_partial:
        complain(
            _COMMAND, f"nothing was written: {location}: {without_etcd_prefix(error)}{login_hint(error)}"
        )
        return Exit.REFUSED
    complain(
        _COMMAND,
        f"{_progress_text(importer, spool)}. The next write ({location}): "
        f"{without_etcd_prefix(error)}{login_hint(error)}",
    )
    return Exit.UNKNOWN


def _progress_text(importer: Importer, spool: Spool) -> str:
    total = number_of_keys(spool.count)
    return f"imported only {importer.written} of {total}; it is safe to import the file again"
