"""undo: reverses a revision's changes, or restores keys to an earlier revision."""

from __future__ import annotations

import argparse
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from kvstore.key_ranges import RESERVED_PREFIX
from quorumlog_cli.console.ack_options import describe_unmet
from quorumlog_cli.console.arguments import add_command, count, to_bytes
from quorumlog_cli.console.exits import Exit, UsageError, complain, without_etcd_prefix
from quorumlog_cli.console.output import Output, kv_json, number_of_keys
from quorumlog_cli.console.progress import Progress
from quorumlog_cli.console.runner import run

if TYPE_CHECKING:
    from kvstore.client import Client, UndoKeys, UndoResult

_HELP = """\
Reverse the put, delete or txn of REVISION with a new write. `quorumlog history` shows the revisions.

With --to, return KEY or a prefix to how it was at REVISION. That reverses all later writes, whoever made
them, and deletes the keys that were created since. It lists and skips expired keys, and the leased keys of
locks, elections and services/. It undoes other leased keys with a warning, since one may be a lock of your
own design: try --dry-run first.

If only a part can be undone, the command says why, changes nothing and exits with 1, unless you pass
--skip-changed. For example, a key whose value or lease has changed since is never overwritten. A deleted key
whose lease has ended stays deleted, which is a success if the undo only brings deleted keys back.

Up to 128 keys and 1.5 MiB are undone atomically, and more in several txns. After an interruption, run the
command again: it finishes the job. A compacted revision cannot be undone.

In a store with millions of keys, one read can take long. Each may take 60 s, or --timeout if that is longer.
"""

_EXAMPLES = """\
examples:
  quorumlog undo 42 --dry-run              list what would be restored or deleted
  quorumlog undo 42
  quorumlog undo 42 --skip-changed
  quorumlog undo 42 --prefix users/        only a part of what the revision did
  quorumlog undo --to 41 config/db         one key, as it was at revision 41
  quorumlog undo --to 41 users/ --prefix   the same as --prefix users/
"""

_COMMAND: Final = "quorumlog undo"
_RETRY_HINT: Final = "to finish, run the command again"
_WARNED_KEYS_MAX: Final = 20
"""The limit on keys listed in a warning: undoing an import may delete thousands of keys with a TTL."""

_OUTCOMES: Final = {
    "restored": "restore",
    "deleted": "delete",
    "already_undone": "already undone",
    "changed": "changed since",
    "lease_ended": "lease has ended",
    "held": "lock or registration",
    "reserved": "coordinator's record",
}
"""The result fields that list keys, each with its label in the output."""


def add_arguments(subparsers: Any) -> None:
    parser = add_command(subparsers, "undo", run_undo, "reverse a put, delete or txn", _HELP, _EXAMPLES)
    parser.add_argument(
        "revision", metavar="REVISION|KEY", nargs="?", help="the revision of the write; with --to, a key"
    )
    parser.add_argument("key", metavar="KEY", nargs="?", help="after REVISION: the prefix for --prefix")
    parser.add_argument(
        "--to", metavar="REVISION", type=count, help="return KEY or PREFIX to how it was at this revision"
    )
    parser.add_argument(
        "--skip-changed", action="store_true", help="leave the keys that cannot be undone, and undo the rest"
    )
    parser.add_argument(
        "--prefix", nargs="?", const=True, help="undo only the keys that begin with PREFIX, or with KEY"
    )
    parser.greedy_options = ["--prefix"]
    parser.add_argument("--dry-run", action="store_true", help="list what would be done, and write nothing")
    parser.add_argument("--hex", action="store_true", help="keys are hexadecimal")


class _Target(NamedTuple):
    revision: int
    key: bytes | None
    prefix: bytes | None


def _parse_target(args: argparse.Namespace) -> _Target:
    words = [word for word in (args.revision, args.key) if word is not None]
    prefix = args.prefix
    if prefix is True:
        if len(words) < (2 if args.to is None else 1):
            raise UsageError("specify a revision and a prefix, as in `undo 42 users/ --prefix`")
        prefix = words.pop()
    if len(words) > 1:
        raise UsageError("too many arguments: use REVISION, REVISION KEY --prefix, or --to REVISION KEY")
    revision, key = args.to, words[0] if words else None
    if revision is None:
        try:
            revision, key = count(key or ""), None
        except argparse.ArgumentTypeError, ValueError:
            raise UsageError("pass REVISION as a number, or --to REVISION with KEY or --prefix") from None
    elif key == "" or (key is None) == (prefix is None):
        raise UsageError("--to needs either KEY or --prefix PREFIX; --prefix '' selects all keys")
    if not revision:
        raise UsageError("REVISION must be at least 1")
    key, prefix = (None if text is None else to_bytes(text, is_hex=args.hex) for text in (key, prefix))
    return _Target(revision, key, prefix)


def run_undo(args: argparse.Namespace) -> Exit:
    target = _parse_target(args)

    async def action(client: Client, output: Output) -> Exit:
        from kvstore.client import PermissionDenied, UndoConflict, UndoIncomplete, UndoPolicyUnmet

        try:
            result = await _undo(args, client, target)
        except UndoConflict as conflict:
            _print(args, output, conflict.result, is_refused=True)
            complain(_COMMAND, f"{conflict}, so nothing was undone; {_conflict_advice(conflict.result)}")
            return Exit.REFUSED
        except PermissionDenied as error:
            complain(
                _COMMAND,
                f"{without_etcd_prefix(error)}; select keys that you may write with --prefix, or log in "
                "with --user",
            )
            return Exit.REFUSED
        except UndoIncomplete as error:
            option = " with --skip-changed" if isinstance(error.__cause__, UndoConflict) else ""
            is_compacted = error.code == "OUT_OF_RANGE"
            complain(
                _COMMAND,
                without_etcd_prefix(error)
                if is_compacted
                else f"{without_etcd_prefix(error)}; {_RETRY_HINT}{option}",
            )
            return Exit.UNKNOWN
        except UndoPolicyUnmet as unmet:
            _print(args, output, unmet.result)
            complain(_COMMAND, describe_unmet(unmet.ack))
            return Exit.UNMET
        _print(args, output, result)
        if result.ack is not None and result.ack.met != "yes":
            complain(_COMMAND, describe_unmet(result.ack))
        if result.txns > 1:
            revert_command = f"undo --to {result.first_revision - 1} --prefix PREFIX"
            complain(_COMMAND, f"note: to revert all these txns, use `{revert_command}`")
        return Exit.OK

    status = run(args, action, is_write=not args.dry_run)
    if status == Exit.INTERRUPTED and not args.dry_run:
        complain(_COMMAND, _RETRY_HINT)
    return status


def _conflict_advice(conflict: UndoResult) -> str:
    if conflict.lease_ended.count:
        return "--skip-changed undoes the rest, even if that removes the only copy of a value"
    if conflict.changed.count or conflict.reserved.count:
        return "--skip-changed undoes the rest"
    return "--prefix or --skip-changed undoes only the keys that you may read"


async def _undo(args: argparse.Namespace, client: Client, target: _Target) -> UndoResult:
    if args.to is None:
        undo = partial(client.undo, target.revision, prefix=target.prefix or b"")
    else:
        undo = partial(client.undo_to, target.revision, target.key, prefix=target.prefix)
    with Progress() as line:

        def progress(stage: str, done: int, total: int) -> None:
            line.update(f"{stage}: {done}{f' of {total}' if total else ''} keys")

        return await undo(skip_changed=args.skip_changed, dry_run=args.dry_run, progress=progress)


def _print(args: argparse.Namespace, output: Output, result: UndoResult, *, is_refused: bool = False) -> None:
    outcomes: dict[str, UndoKeys] = {name: getattr(result, name) for name in _OUTCOMES}
    if output.is_json:
        fields = {"dry_run": args.dry_run, "revision": result.revision, "txns": result.txns}
        lists = {name: _keys_json(keys) for name, keys in (outcomes | {"detached": result.detached}).items()}
        output.json(
            fields | {"first_revision": result.first_revision, "restricted": result.is_restricted} | lists
        )
    else:
        shows_all = is_refused or args.dry_run or output.is_table
        for name, keys in outcomes.items():
            if shows_all or name in ("changed", "lease_ended", "held"):
                _print_keys(output, _OUTCOMES[name], keys)
        if not is_refused:
            output.line(_summary(args, result))
    output.flush()
    if result.is_restricted and not is_refused:
        complain(_COMMAND, "note: only the keys that this user may read were considered")
    if args.to and result.detached.count:
        complain(_COMMAND, _lease_warning(args, output, result.detached))


def _lease_warning(args: argparse.Namespace, output: Output, detached: UndoKeys) -> str:
    names = [_key_text(output, key) for key in detached.keys[:_WARNED_KEYS_MAX]]
    if detached.count > len(names):
        names.append(f"and {detached.count - len(names)} more")
    return (
        f"warning: {'would take' if args.dry_run else 'took'} {number_of_keys(detached.count)} off a running"
        f" lease; if one is a lock or a registration, its holder may not notice: {', '.join(names)}"
    )


def _key_text(output: Output, key: bytes) -> str:
    return key.hex() if output.is_hex else key.decode(errors="surrogateescape")


def _keys_json(group: UndoKeys) -> dict[str, Any]:
    from kvstore.client import KeyValue

    return {"count": group.count, "kvs": [kv_json(KeyValue(key, b"", 0, 0, 0, 0)) for key in group.keys]}


def _print_keys(output: Output, outcome: str, group: UndoKeys) -> None:
    for key in group.keys:
        output.line(f"{outcome}: {_key_text(output, key)}")
    if group.count > len(group.keys):
        output.line(f"{outcome}: and {group.count - len(group.keys)} more")


def _summary(args: argparse.Namespace, result: UndoResult) -> str:
    restored, deleted = ("would restore", "would delete") if args.dry_run else ("restored", "deleted")
    phrases = {
        f"{restored} {{}}": result.restored,
        f"{deleted} {{}}": result.deleted,
        "{} already undone": result.already_undone,
        "skipped {} changed since": result.changed,
        "skipped {} whose lease has ended": result.lease_ended,
        "skipped {} of locks or registrations": result.held,
        f"spared {{}} below {RESERVED_PREFIX.decode()}": result.reserved,
    }
    parts = [phrase.format(number_of_keys(keys.count)) for phrase, keys in phrases.items() if keys.count]
    changed = f"differs from revision {args.to}" if args.to else f"revision {args.revision} has changed"
    text = ", ".join(parts) or f"nothing to undo: found no key that {changed}"
    if args.to and args.prefix is None and not parts:
        text += "; --prefix PREFIX selects all keys that begin with PREFIX"
    if args.dry_run:
        return f"dry run: {text}"
    if result.txns > 1:
        return f"{text} ({result.txns} txns, up to revision {result.revision})"
    return f"{text} (revision {result.revision})" if result.txns else text
