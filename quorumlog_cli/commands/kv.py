"""put, get and del, as commands and as `txn` operations."""

from __future__ import annotations

import argparse
from functools import partial
from typing import TYPE_CHECKING, Any

from kvstore.key_ranges import EVERY_KEY_FROM, prefix_range
from quorumlog_cli.commands.quick_get import quick_get
from quorumlog_cli.commands.range_delete import preview_delete, report_delete, report_uncounted_delete
from quorumlog_cli.console import output as out
from quorumlog_cli.console.ack_options import add_ack_options, await_write, print_ack, requested_acks
from quorumlog_cli.console.arguments import (
    add_command,
    add_repair_option,
    count,
    lease_id,
    print_spared,
    read_input,
    to_bytes,
    whole_seconds,
    word,
)
from quorumlog_cli.console.exits import Exit, UsageError, complain
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.runner import print_locally, run

if TYPE_CHECKING:
    from kvstore.client import Client, Delete, Put, Range, RangeResult, SortOrder, SortTarget

_PUT_HELP = """\
Set KEY to VALUE and print OK once a majority has it on disk.

If VALUE is omitted or is "-", the value is read from standard input, byte for byte.
"""

_PUT_EXAMPLES = """\
examples:
  quorumlog put greeting hello
  quorumlog put photo --from-file photo.jpg
  quorumlog put session/7 ada --ttl 10m  deleted after ten minutes
  date | quorumlog put now
  quorumlog put --hex 00ff 6869          key 00 ff, value "hi"
  quorumlog put -- --dashes value        a key that begins with a dash
"""

_GET_HELP = """\
Print KEY, or the keys from KEY up to but excluding RANGE_END. Each value follows its key on a line of its
own.
"""

_GET_EXAMPLES = """\
examples:
  quorumlog get greeting
  quorumlog get photo --print-value-only > photo.jpg      exactly the bytes that were put
  quorumlog get users/ --prefix --keys-only
  quorumlog get users/ --prefix --count-only
  quorumlog get a m --limit 10 --sort-by MODIFY --order DESCEND
  quorumlog get greeting --rev 42 -o json
  quorumlog get greeting --consistency s                  works without a majority; may be stale
"""

_DELETE_HELP = """\
Delete KEY, or with --range the keys from KEY up to but excluding RANGE_END. Print the number of deleted keys.

For a range, a line on standard error says what was deleted, and how to undo it. A range spares the
coordinator's records, unless you pass --repair.
"""

_DELETE_EXAMPLES = """\
examples:
  quorumlog del greeting
  quorumlog del users/ --prefix --dry-run      only say what would be deleted
  quorumlog del users/ --prefix
  quorumlog del a m --range --prev-kv
  quorumlog del '' --prefix --all              every key
"""


def add_arguments(subparsers: Any) -> None:
    put = add_command(subparsers, "put", run_put, "set a key", _PUT_HELP, _PUT_EXAMPLES)
    define_put(put)
    put.add_argument("--from-file", metavar="FILE", help="read the value from FILE")
    add_repair_option(put)
    add_ack_options(put)
    put.add_argument(
        "--ack",
        type=word,
        choices=("leader",),
        help="leader: do not wait for a majority; print OK, a term and an index as soon as the leader has "
        "the write. It may be lost: read `quorumlog manual replication` first. Needs "
        "`serve --unsafe-allow-leader-ack`",
    )

    get = add_command(subparsers, "get", run_get, "read a key or a range of keys", _GET_HELP, _GET_EXAMPLES)
    define_get(get)
    get.add_argument(
        "--consistency",
        type=word,
        choices=("l", "s"),
        default="l",
        help="l: linearizable, sees every previously acknowledged write (default); s: serializable, "
        "reads the state of one member, which may be stale",
    )
    get.add_argument(
        "--print-value-only",
        action="store_true",
        help="print values without keys; the value of a single KEY byte for byte, with a newline only on a "
        "terminal",
    )
    get.add_argument(
        "--fail-if-missing", action="store_true", help=f"exit with {int(Exit.NEGATIVE)} if no key is found"
    )

    delete = add_command(
        subparsers, "del", run_delete, "delete a key or a range", _DELETE_HELP, _DELETE_EXAMPLES
    )
    define_delete(delete)
    delete.add_argument("--dry-run", action="store_true", help="show the result without deleting anything")
    add_repair_option(delete)
    add_ack_options(delete)
    for parser in (put, get, delete):
        parser.add_argument(
            "--hex",
            action="store_true",
            help="keys and values are hexadecimal, in arguments and in the output (not in files, standard "
            "input and JSON)",
        )


# Shared by the commands and the `txn` operations.


def define_put(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("key", metavar="KEY", help="the key to set")
    parser.add_argument("value", metavar="VALUE", nargs="?", help="its new value (default: standard input)")
    parser.add_argument(
        "--lease",
        metavar="LEASE",
        type=lease_id,
        default=0,
        help="attach KEY to this lease (an id in hexadecimal)",
    )
    parser.add_argument(
        "--ttl",
        metavar="TIME",
        type=whole_seconds,
        help="delete KEY after this time, e.g. 30, 30s or 10m, unless it is put again",
    )
    parser.add_argument("--prev-kv", action="store_true", help="also print the previous key and value")
    parser.add_argument(
        "--ignore-value", action="store_true", help="change only the lease, and keep the value"
    )
    parser.add_argument(
        "--ignore-lease", action="store_true", help="change only the value, and keep the lease"
    )


def define_get(parser: argparse.ArgumentParser) -> None:
    define_range(parser)
    parser.add_argument("--limit", type=count, default=0, metavar="N", help="print at most N keys")
    parser.add_argument("--rev", type=count, default=0, metavar="N", help="read the state at revision N")
    parser.add_argument("--keys-only", action="store_true", help="print keys without values")
    parser.add_argument("--count-only", action="store_true", help="print only the number of keys")
    parser.add_argument(
        "--sort-by",
        type=str.upper,
        choices=("KEY", "VERSION", "CREATE", "MODIFY", "VALUE"),
        metavar="FIELD",
        help="KEY (default), VERSION, CREATE, MODIFY or VALUE",
    )
    parser.add_argument(
        "--order",
        type=str.upper,
        choices=("ASCEND", "DESCEND"),
        metavar="ORDER",
        help="ASCEND (default) or DESCEND",
    )


def define_delete(parser: argparse.ArgumentParser) -> None:
    define_range(parser)
    parser.add_argument("--range", action="store_true", help="select all keys from KEY up to RANGE_END")
    parser.add_argument(
        "--all", action="store_true", help="allow --prefix or --from-key to select every key of the store"
    )
    parser.add_argument("--prev-kv", action="store_true", help="also print the deleted keys and values")


def define_range(parser: argparse.ArgumentParser) -> None:
    """Add the arguments that `bounds` reads."""
    parser.add_argument("key", metavar="KEY", help="the key, or the beginning of a range")
    parser.add_argument(
        "range_end", metavar="RANGE_END", nargs="?", help="the end of the range, which is not included"
    )
    parser.add_argument("--prefix", action="store_true", help="select all keys that begin with KEY")
    parser.add_argument("--from-key", action="store_true", help="select all keys from KEY on")


def put_operation(args: argparse.Namespace, value: bytes, *, is_hex: bool) -> Put:
    from kvstore.client import Put

    key = to_bytes(args.key, is_hex=is_hex)
    if not key:
        raise UsageError("KEY must not be empty")
    if value and args.ignore_value:
        raise UsageError("--ignore-value cannot be used with a value")
    if args.lease and args.ignore_lease:
        raise UsageError("--ignore-lease and --lease are mutually exclusive")
    if args.ttl == 0:
        raise UsageError("--ttl must be at least 1 s")
    if args.ttl and (args.lease or args.ignore_lease):
        raise UsageError("--ttl cannot be used with --lease or --ignore-lease")
    return Put(key, value, args.lease, args.prev_kv, args.ignore_value, args.ignore_lease, args.ttl)


def get_operation(args: argparse.Namespace, *, is_hex: bool, serializable: bool = False) -> Range:
    from kvstore.client import Range

    key, range_end = bounds(args, is_hex=is_hex)
    # --sort-by uses etcdctl's MODIFY for what the API calls MOD.
    sort_target: SortTarget = "MOD" if args.sort_by == "MODIFY" else args.sort_by or "KEY"
    sort_order: SortOrder = args.order or ("ASCEND" if args.sort_by else "NONE")
    return Range(
        key,
        range_end,
        limit=args.limit,
        revision=args.rev,
        sort_target=sort_target,
        sort_order=sort_order,
        serializable=serializable,
        keys_only=args.keys_only,
        count_only=args.count_only,
    )


def delete_operation(args: argparse.Namespace, *, is_hex: bool) -> Delete:
    from kvstore.client import Delete

    if args.range_end is not None and not (args.range or args.prefix or args.from_key):
        raise UsageError(
            "two keys were given, so nothing was deleted. Use one `del` for each key, or add --range to "
            "delete all keys from the first up to the second"
        )
    selected = bounds(args, is_hex=is_hex)
    if args.range and args.range_end is None:
        raise UsageError("--range needs RANGE_END")
    if args.all and not (args.prefix or args.from_key):
        raise UsageError("--all needs --prefix or --from-key")
    if selected == prefix_range(b"") and not args.all:
        raise UsageError("this selects every key, so nothing was deleted. If you mean that, add --all")
    return Delete(*selected, prev_kv=args.prev_kv)


def bounds(args: argparse.Namespace, *, is_hex: bool) -> tuple[bytes, bytes]:
    """Return the key and the range end that the arguments specify."""
    key = to_bytes(args.key, is_hex=is_hex)
    if args.prefix and args.from_key:
        raise UsageError("--prefix and --from-key are mutually exclusive")
    if args.range_end is not None and (args.prefix or args.from_key):
        raise UsageError("RANGE_END cannot be used with --prefix or --from-key")
    if args.prefix:
        return prefix_range(key)
    if args.from_key:
        return key or b"\0", EVERY_KEY_FROM
    if not key:
        raise UsageError("KEY must not be empty (every key: '' --prefix)")
    if args.range_end is None:
        return key, b""
    range_end = to_bytes(args.range_end, is_hex=is_hex)
    if range_end <= key:
        raise UsageError("RANGE_END must be greater than KEY (in byte order)")
    return key, range_end


def run_put(args: argparse.Namespace) -> Exit:
    operation = put_operation(args, _read_value(args), is_hex=args.hex)
    ack = requested_acks(args)
    if args.ack is not None:
        return _put_leader_acked(args, operation)

    async def action(client: Client, output: Output) -> None:
        write = client.put(
            operation.key,
            operation.value,
            lease=operation.lease,
            ttl_s=operation.ttl_s,
            prev_kv=operation.prev_kv,
            ignore_value=operation.ignore_value,
            ignore_lease=operation.ignore_lease,
            ack=ack,
            repair=args.repair,
        )
        result = await await_write(output, write)
        if output.is_json:
            output.json(out.put_json(result))
        else:
            out.print_result(output, operation, result)
            print_ack(args, output, result.ack)

    return run(args, action, is_write=True)


def _put_leader_acked(args: argparse.Namespace, operation: Put) -> Exit:
    """Put with a leader-only acknowledgement, and print the term and index for `ack confirm`."""
    if operation != type(operation)(operation.key, operation.value) or args.repair:
        raise UsageError("with --ack leader, a put takes only KEY and VALUE")
    if args.ack_replicas is not None or args.ack_stage or args.ack_timeout:
        raise UsageError("--ack leader asks for less than a majority; the other --ack options ask for more")

    async def action(client: Client, output: Output) -> None:
        write = await client.put_leader_acked(operation.key, operation.value)
        output.result(
            f"OK by the leader alone: term {write.term}, index {write.index}",
            json={"ack": {"level": "leader", "term": write.term, "index": write.index}},
        )

    return run(args, action, is_write=True)


def _read_value(args: argparse.Namespace) -> bytes:
    if args.ignore_value:
        if args.value is not None or args.from_file is not None:
            raise UsageError("--ignore-value cannot be used with a value")
        return b""
    if args.from_file is not None:
        if args.value is not None:
            raise UsageError("pass either a value or --from-file, not both")
        return read_input(args.from_file)
    if args.value is None or args.value == "-":
        return read_input(None)
    return to_bytes(args.value, is_hex=args.hex)


def run_get(args: argparse.Namespace) -> Exit:
    if args.keys_only and args.print_value_only:
        raise UsageError("--keys-only and --print-value-only are mutually exclusive")
    if args.count_only and (args.keys_only or args.print_value_only):
        raise UsageError("--count-only cannot be used with --keys-only or --print-value-only")
    key, range_end = bounds(args, is_hex=args.hex)
    quick = quick_get(args, key, range_end)
    if quick is not None:
        print_status = print_locally(args, lambda output: _print_page(args, output, quick))
        return print_status if print_status != Exit.OK else _lookup_status(args, quick.count)
    operation = get_operation(args, is_hex=args.hex, serializable=args.consistency == "s")

    async def action(client: Client, output: Output) -> Exit:
        count_found = 0
        async for page in _read_pages(client, operation, output):
            count_found = count_found or page.count
            _print_page(args, output, page)
            if page.more and 0 < len(page.kvs) < args.limit:
                complain(
                    "quorumlog get",
                    f"the output is incomplete: only {len(page.kvs):,} keys fit into a sorted response. "
                    "Use a smaller --limit, or leave out --sort-by and --order",
                )
                return Exit.AFTERWARDS
        return _lookup_status(args, count_found)

    return run(args, action, is_write=False)


def _lookup_status(args: argparse.Namespace, count_found: int) -> Exit:
    if args.fail_if_missing and not count_found:
        complain("quorumlog get", "no key was found")
        return Exit.NEGATIVE
    return Exit.OK


async def _read_pages(client: Client, operation: Range, output: Output) -> Any:
    """Yield the results of a get. They are paginated where possible, so that neither side holds a large
    range in memory. All pages show the same revision."""
    needs_single_request = (
        not operation.range_end
        or operation.limit
        or operation.count_only
        or operation.sort_order != "NONE"
        or output.format != "simple"
    )
    if not needs_single_request:
        async for page in client.range_pages(
            operation.key,
            operation.range_end,
            revision=operation.revision,
            serializable=operation.serializable,
            keys_only=operation.keys_only,
        ):
            yield page
        return
    yield await client.range(
        operation.key,
        operation.range_end,
        limit=operation.limit,
        revision=operation.revision,
        sort_target=operation.sort_target,
        sort_order=operation.sort_order,
        serializable=operation.serializable,
        keys_only=operation.keys_only,
        count_only=operation.count_only,
    )


def _print_page(args: argparse.Namespace, output: Output, page: RangeResult) -> None:
    is_range = args.range_end is not None or args.prefix or args.from_key
    if output.is_json:
        output.json(out.range_json(page), is_list_of_keys=is_range)
    elif output.is_table and not args.count_only:
        out.table_of_kvs(output, page.kvs)
    elif args.print_value_only and not is_range and not args.hex:
        for kv in page.kvs:
            output.write(output.text(kv.value))
            if output.is_terminal:
                output.write(b"\n")
    elif args.print_value_only:
        output.lines(output.text(kv.value) for kv in page.kvs)
    else:
        out.print_range(output, page, count_only=args.count_only, keys_only=args.keys_only)


def run_delete(args: argparse.Namespace) -> Exit:
    operation = delete_operation(args, is_hex=args.hex)
    ack = requested_acks(args)

    async def action(client: Client, output: Output) -> None:
        from kvstore.client import AppliedWithFault

        if args.dry_run:
            result = await preview_delete(client, operation, repair=args.repair)
        else:
            write = client.delete(
                operation.key, operation.range_end, prev_kv=operation.prev_kv, ack=ack, repair=args.repair
            )
            try:
                result = await await_write(output, write, partial(out.print_result, output, operation))
            except AppliedWithFault as error:
                if error.result is None:
                    report_uncounted_delete(args, operation, error)
                else:
                    report_delete(args, operation, error.result)
                raise
        try:
            print_spared(args, result.spared)
            if output.is_json:
                output.json(out.delete_json(result))
            else:
                out.print_result(output, operation, result)
                print_ack(args, output, result.ack)
            output.flush()
        finally:  # print last so that it is noticed, even if the output fails
            report_delete(args, operation, result)

    return run(args, action, is_write=not args.dry_run)
