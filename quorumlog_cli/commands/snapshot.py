"""snapshot save, status, restore and export: back up the store, and create clusters from backups."""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Iterable, Iterator
from contextlib import aclosing, contextmanager
from typing import TYPE_CHECKING, Any, BinaryIO, Final

from quorumlog_cli.commands import snapshot_archive
from quorumlog_cli.commands.backup_file import check_backup, open_backup, verify_backup
from quorumlog_cli.console.arguments import add_command, add_group, count
from quorumlog_cli.console.exits import Exit, UsageError, complain
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.output_file import is_same_file
from quorumlog_cli.console.progress import Progress
from quorumlog_cli.console.runner import print_locally, run

if TYPE_CHECKING:
    from kvstore.client import Client
    from kvstore.offline.salvage import Losses
    from kvstore.snapshots.backup import SnapshotSummary
    from quorumlog_server.files.part_file import PartFile
    from quorumlog_server.settings.flags import NewMember
    from raft import ReplayedLog

_SAVE_HELP = """\
Save the whole store of the cluster, with its history, to FILE. Writes continue meanwhile. The backup is a
point-in-time copy, and includes every write that was acknowledged before the command began. FILE appears only
once it is complete, verified and on disk; until then it is FILE.part. --timeout applies to each chunk, not
the whole transfer.

With --data-dir, save the store of a stopped member from its data directory, without asking the cluster.
This includes the tail of its log, which the member did not know to be committed. The directory is
not modified.

If its state is damaged and no other member is left, add --salvage. That saves the current version of every
key that is intact, with the leases, users and roles but without the history, and lists what is lost.

With --from, save a point in time from the archive of `quorumlog snapshot follow`, without asking the cluster.
That needs space next to FILE for a temporary copy of the state, and for about as much garbage.
"""
_STATUS_HELP = """\
Read FILE to its end, verify every checksum, and print what it holds. This needs no cluster.
FILE may also be one that `etcdctl snapshot save` took from quorumlog or from etcd.
If FILE is the directory of `quorumlog snapshot follow`, list the spans that its newest archive can restore,
and the gaps.
Exit status 2: FILE is not a complete snapshot, or the archive is damaged or cannot restore its newest writes.
"""
_RESTORE_HELP = """\
Create the data directory of a member of a new cluster that begins with the content of FILE. This needs no
running cluster. Repeat it for each member, with the same FILE and with the flags that you will pass to
`quorumlog serve`. Members refuse to talk to any that were restored from another file or not restored, and
to the old cluster. Without --replace, the directory must be empty or not exist yet.

FILE is a backup, or an etcd snapshot with its keys, revisions, history, leases, users and roles.

The revision is raised beyond any that clients may have seen, so that fencing tokens keep growing and old
watches end as compacted. All members need the same amount. So if there are several, the command writes
nothing until you pass --bump-revision, and prints the number to use. The new cluster has no ack policy, but
each member gets the labels that its name had.

`quorumlog configure --restore FILE` does all of it for your hosts, and `quorumlog cluster restore FILE` for a
cluster on this machine.
"""
_RESTORE_EXAMPLES = """\
example:
  quorumlog snapshot restore backup.snap --name n1 --data-dir n1.data \\
    --initial-advertise-peer-urls http://127.0.0.1:2380 \\
    --initial-cluster n1=http://127.0.0.1:2380,n2=http://127.0.0.1:2390,n3=http://127.0.0.1:2400 \\
    --bump-revision N       # without it, the command prints N
  quorumlog serve --name n1 --data-dir n1.data --listen-peer-urls http://127.0.0.1:2380 ...
"""

_EXPORT_HELP = """\
Convert BACKUP, a file from `quorumlog snapshot save`, into a snapshot that `etcdutl snapshot restore`
accepts, with its keys, revisions, history, leases, users and roles. This needs no cluster. FILE appears only
once it is complete and on disk; until then it is FILE.part.

For the opposite direction, use `quorumlog snapshot restore`, which reads etcd snapshots.
"""
_SKIP_HASH_CHECK_HELP = (
    "accept an etcd database that has no hash: the file member/snap/db of a stopped member. It may lack "
    "acknowledged writes. A hash is always checked if present"
)

_MB: Final = 1_000_000


def add_arguments(subparsers: Any) -> None:
    commands = add_group(
        subparsers, "snapshot", "save, inspect, restore and export a backup", "Backups of the whole store."
    )

    save = add_command(commands, "snapshot save", run_save, "save the store to a file", _SAVE_HELP)
    save.add_argument("file", metavar="FILE", help="the backup to write")
    save.add_argument("--force", action="store_true", help="replace FILE if it exists")
    save.add_argument(
        "--data-dir", metavar="PATH", help="save the store of a stopped member from its data directory"
    )
    save.add_argument(
        "--without-log",
        action="store_true",
        help="with --data-dir, if the log is damaged: save only the state. The last writes may be missing",
    )
    save.add_argument(
        "--salvage",
        action="store_true",
        help="with --data-dir, if the state is damaged: save the intact keys without their history, and list "
        "the lost ones",
    )

    status = add_command(
        commands, "snapshot status", run_status, "verify a backup and show what it holds", _STATUS_HELP
    )
    status.add_argument("file", metavar="FILE", help="a backup, an etcd snapshot, or an archive")
    status.add_argument("--skip-hash-check", action="store_true", help=_SKIP_HASH_CHECK_HELP)

    snapshot_archive.add_arguments(commands, save, status)

    _add_restore(commands)

    export = add_command(
        commands, "snapshot export", run_export, "convert a backup into an etcd snapshot", _EXPORT_HELP
    )
    export.add_argument("backup", metavar="BACKUP", help="the backup to read")
    export.add_argument("file", metavar="FILE", help="the etcd snapshot to write")
    export.add_argument("--force", action="store_true", help="replace FILE if it exists")


def _add_restore(commands: Any) -> None:
    restore = commands.add_parser(
        "restore",
        help="create a data directory from a backup, or from an etcd snapshot",
        description=_RESTORE_HELP,
        epilog=_RESTORE_EXAMPLES,
    )
    restore.add_argument("file", metavar="FILE", help="a backup, or an etcd snapshot")
    for flag, metavar, text in (
        ("--name", "TEXT", "name of this member in --initial-cluster"),
        ("--data-dir", "PATH", "directory to create (default: NAME.quorumlog)"),
        ("--initial-cluster", "MEMBERS", "all members, as NAME=URL,NAME=URL,... (default: this one alone)"),
        ("--initial-cluster-token", "TEXT", "text that makes the ids unique, as for `serve`"),
        (
            "--initial-advertise-peer-urls",
            "URLS",
            "addresses of this member (default: those in --initial-cluster)",
        ),
        ("--quota-backend-bytes", "BYTES", "the quota of `serve`, to warn if the state may exceed it"),
        ("--config-file", "PATH", "TOML file of `serve`, for settings that are not given here"),
    ):
        restore.add_argument(flag, metavar=metavar, help=text)
    restore.add_argument(
        "--bump-revision",
        metavar="N",
        type=count,
        help="raise the revision by N. Use the same N for all members, and a new one for each restore. 0 "
        "keeps the revisions, for a planned move (default for a single member: to the number of "
        "microseconds since 2026)",
    )
    restore.add_argument(
        "--mark-compacted",
        action="store_true",
        help="discard the history before the new revision, as etcdutl does. Use for all members or none",
    )
    restore.add_argument(
        "--replace",
        action="store_true",
        help="move a stopped member's data into old-cluster-N in its directory. Do nothing if it, or a "
        "running cluster of its peers, was already restored from FILE with this N. Needs the settings of "
        "`serve` in --config-file",
    )
    restore.add_argument("--skip-hash-check", action="store_true", help=_SKIP_HASH_CHECK_HELP)
    restore.set_defaults(run=run_restore, command="snapshot restore")


# save


def _check_target(path: str, *, replaces: bool) -> None:
    """Raise UsageError unless a new file may be written to `path`."""
    if path == "-":
        raise UsageError("a backup cannot go to standard output. For a file with the name -, write ./-")
    if not replaces and os.path.lexists(path):
        raise UsageError(f"{path} already exists (--force replaces it)")
    if os.path.exists(path) and not os.path.isfile(path):
        raise UsageError(f"{path} is not a regular file, and would be replaced by one")


def run_save(args: argparse.Namespace) -> Exit:
    path: str = args.file
    _check_target(path, replaces=args.force)
    if args.archive is None and (args.time is not None or args.revision is not None):
        raise UsageError(f"{'--revision' if args.time is None else '--time'} needs --from")
    if args.archive is not None and args.data_dir:
        raise UsageError("pass either --from or --data-dir")
    if args.data_dir:
        return _save_from_data_dir(args)
    if args.without_log or args.salvage:
        raise UsageError(f"{'--salvage' if args.salvage else '--without-log'} needs --data-dir")
    if args.archive is not None:
        return _save_from_archive(args)

    async def action(client: Client, output: Output) -> Exit:
        from kvstore.client import RequestRefused
        from kvstore.snapshots.backup import SnapshotUnusable

        with _part_file(args) as part:
            try:
                summary = await _receive(client, part)
                part.commit(replaces=args.force)
            except OSError as error:
                complain(f"quorumlog {args.command}", f"{path} cannot be written: {error.strerror or error}")
                return Exit.AFTERWARDS
            except SnapshotUnusable as error:  # corrupted in transit or on disk
                complain(f"quorumlog {args.command}", f"the received data is not a usable snapshot: {error}")
                return Exit.AFTERWARDS
            except RequestRefused as error:
                if error.code != "UNIMPLEMENTED":
                    raise
                complain(f"quorumlog {args.command}", f"refused: {error.message} ({error.endpoint}): {_ETCD}")
                return Exit.REFUSED
        _print_saved(output, path, summary)
        return Exit.OK

    return run(args, action, is_write=False)


@contextmanager
def _part_file(args: argparse.Namespace) -> Iterator[PartFile]:
    """Open a temporary file for FILE, and clean it up on an error or a signal."""
    from quorumlog_cli.console.signals import exit_on_interrupt
    from quorumlog_server.files.part_file import PartFile, PartFileBusy

    try:
        part = PartFile(args.file)
    except PartFileBusy as error:
        raise UsageError(str(error)) from None
    except OSError as error:
        raise UsageError(f"cannot write {args.file}: {error.strerror or error}") from None
    with part, exit_on_interrupt(f"quorumlog {args.command}", part.clean_up):
        yield part


def _save_from_data_dir(args: argparse.Namespace) -> Exit:
    from kvstore.storage.errors import StateError
    from quorumlog_server.backup.stopped_member import stopped_member
    from raft import StorageError

    path: str = args.file
    with _part_file(args) as part:
        try:
            scratch = part.scratch_directory()
            member_context = stopped_member(
                args.data_dir, "member-", scratch, has_log=not args.without_log, salvages=args.salvage
            )
            with member_context as stopped:
                stopped.member.save(part.file, stopped.ack_policy(), stopped.labels())
            summary = _verify(part.file)
            part.commit(replaces=args.force)
        except (StorageError, StateError) as error:
            complain(f"quorumlog {args.command}", f"nothing was saved: {error}{_salvage_hint(args, error)}")
            return Exit.REFUSED
        except OSError as error:
            complain(f"quorumlog {args.command}", f"{path} cannot be written: {error.strerror or error}")
            return Exit.AFTERWARDS
    replayed, losses = stopped.member.replayed, stopped.member.losses
    notes = [replayed_text(replayed), *(_losses_text(losses) if args.salvage else ())]
    fields = replayed_json(replayed) | (_losses_json(losses) if args.salvage else {})
    return print_locally(args, lambda output: _print_saved(output, path, summary, *notes, **fields))


def _save_from_archive(args: argparse.Namespace) -> Exit:
    """Save a point-in-time backup from the archive in --from."""
    from quorumlog_server.archive.files import ArchiveRefused

    path: str = args.file
    with _part_file(args) as part:
        try:
            saved = snapshot_archive.save_point_in_time(args, part)
            summary = _verify(part.file)
            part.commit(replaces=args.force)
        except ArchiveRefused as error:
            complain(f"quorumlog {args.command}", f"nothing was saved: {error}")
            return Exit.REFUSED
        except OSError as error:
            complain(f"quorumlog {args.command}", f"{path} cannot be written: {error.strerror or error}")
            return Exit.AFTERWARDS
    _warn(args, saved.warnings)
    header, notes = summary.header, []
    if args.revision is None:
        later = f", and later writes up to revision {header.revision}" if saved.has_later_writes else ""
        notes.append(f"it has the state of {snapshot_archive.time_text(header.time_ms)}{later}")
    if saved.is_one_of_several:
        notes.append(f"it is from archive {saved.archive}, of cluster {header.cluster_id:x}")
    fields = {"archive": saved.archive, "has_later_writes": saved.has_later_writes}
    return print_locally(args, lambda output: _print_saved(output, path, summary, *notes, **fields))


def _salvage_hint(args: argparse.Namespace, error: Exception) -> str:
    """Return advice if the member's state may have caused `error`."""
    from kvstore.state import ValueUnavailable
    from kvstore.storage.errors import StateCorrupt
    from raft.internal import StateLost

    is_damaged = isinstance(error, StateCorrupt | StateLost) or isinstance(error.__cause__, ValueUnavailable)
    if not args.salvage and is_damaged:
        return ". If no other member is left, --salvage saves what is intact"
    return ""


def _losses_text(losses: Losses) -> Iterator[str]:
    def quoted(key: bytes) -> str:
        return repr(key)[1:]

    for key, revision in losses.keys:
        yield f"lost: the key {quoted(key)}, written at revision {revision}"
    for start, end in losses.ranges:
        yield f"lost: any keys from {quoted(start)} {f'up to {quoted(end)}' if end else 'on'}"
    if losses.first_entry:
        yield f"lost: the writes from entry {losses.first_entry} on, because it depends on damaged data"
    is_complete = not (losses.keys or losses.ranges)
    yield f"all {'' if is_complete else 'other '}keys are saved, without their history"


def _losses_json(losses: Losses) -> dict[str, object]:
    return {
        "lost_keys": [{"key": key, "mod_revision": revision} for key, revision in losses.keys],
        "lost_ranges": [{"key": start, "range_end": end or b"\0"} for start, end in losses.ranges],
        "first_lost_index": losses.first_entry,
    }


def replayed_text(replayed: ReplayedLog) -> str:
    """Describe how much of the log a state includes, and what is uncertain about it."""
    last = replayed.last_index
    text = f"it includes the log up to entry {last}"
    if replayed.last_term:
        text += f" of term {replayed.last_term}"
    if replayed.uncommitted == 1:
        text += ", which was not known to be committed"
    elif replayed.uncommitted:
        text += f", of which entries {replayed.committed_index + 1} to {last} were not known to be committed"
    if replayed.has_lost_data:
        text += "; later entries are lost: acknowledged writes may be missing"
    return text


def replayed_json(replayed: ReplayedLog) -> dict[str, int | bool]:
    return {
        "last_index": replayed.last_index,
        "last_term": replayed.last_term,
        "committed_index": replayed.committed_index,
        "uncommitted": replayed.uncommitted,
        "has_lost_data": replayed.has_lost_data,
    }


_SAVE_ATTEMPTS: Final = 3
"""Enough attempts to survive the failure of two out of five members."""
_ETCD: Final = "only quorumlog supports this; for etcd use `etcdctl snapshot save`"


def _print_saved(output: Output, path: str, summary: SnapshotSummary, *notes: str, **fields: Any) -> None:
    """Print what was saved, followed by `notes` in text, or by `fields` in JSON."""
    text = (
        f"{path}: revision {summary.header.revision}, {summary.records} records, "
        f"{summary.size_bytes} bytes, SHA-256 {summary.digest.hex()}"
    )
    output.result(text, *notes, json={"file": path, **_summary_json(summary, None), **fields})


async def _receive(client: Client, part: PartFile) -> SnapshotSummary:
    """Write a backup to `part`, and verify it. If the member fails midway, start over with another."""
    from kvstore.client import Unavailable

    failures, file = [], part.file
    for _ in range(_SAVE_ATTEMPTS):
        try:
            return await _receive_once(client, part)
        except Unavailable as error:
            failures.append(error)
        if not file.tell():  # nothing was received, so the client has already tried all endpoints
            break
        file.seek(0)
        file.truncate()
    raise failures[0]


async def _receive_once(client: Client, part: PartFile) -> SnapshotSummary:
    """Write the stream to `part`, verifying each chunk while the member produces the next. Show
    progress on a terminal."""
    from kvstore.snapshots.backup import SnapshotVerifier

    start_s = time.monotonic()
    size = 0
    with Progress() as progress, open(part.part_path, "rb") as written:  # noqa: ASYNC230
        verifier = SnapshotVerifier(written)
        async with aclosing(client.snapshot()) as chunks:
            async for chunk in chunks:
                size += part.file.write(chunk)
                part.write_back()
                verifier.advance(size)
                rate = size / _MB / max(time.monotonic() - start_s, 0.001)
                progress.update(f"{size / _MB:.0f} MB, {rate:.0f} MB/s")
        return verifier.finish(size)


def _verify(file: BinaryIO) -> SnapshotSummary:
    """Read the written file back, and verify it. Raises UsageError, OSError."""
    file.flush()
    return verify_backup(file, "the written file")[0]


# status


def run_status(args: argparse.Namespace) -> Exit:
    if os.path.isdir(args.file):
        return snapshot_archive.run_status(args)
    if args.fail_if_silent:
        raise UsageError(f"--fail-if-silent needs an archive, and {args.file} is not a directory")
    summary, keys = check_backup(args.file, skip_hash_check=args.skip_hash_check)
    _warn(args, summary.warnings)

    def show(output: Output) -> None:
        from quorumlog_server.backup.report import time_text

        if output.is_json:
            output.json(_summary_json(summary, keys))
            return
        header = summary.header
        rows = [
            ("revision", str(header.revision)),
            ("compacted", str(max(header.compact_revision, 0))),
            ("keys", str(keys)),
            ("records", str(summary.records)),
            ("bytes", str(summary.size_bytes)),
            ("sha-256", summary.digest.hex()),
            ("raft index", str(header.raft_index)),
            ("raft term", str(header.raft_term)),
        ]
        if not summary.is_from_etcd:
            rows += [
                ("cluster id", f"{header.cluster_id:x}"),
                ("member id", f"{header.member_id:x}"),
                ("time", time_text(header.time_ms)),
                ("version", str(header.version)),
                ("ack policy", "not recorded" if summary.ack_policy is None else summary.ack_policy or "off"),
            ]
        rows.append(("format", _format_name(summary)))
        output.properties(rows)

    return print_locally(args, show, default_output="table")


def _summary_json(summary: SnapshotSummary, keys: int | None) -> dict[str, Any]:
    header = summary.header
    fields = {
        "revision": header.revision,
        "compact_revision": max(header.compact_revision, 0),
        "keys": keys,
        "records": summary.records,
        "size": summary.size_bytes,
        "sha256": summary.digest.hex(),
        "raft_index": header.raft_index,
        "raft_term": header.raft_term,
        "format": _format_name(summary),
    }
    if not summary.is_from_etcd:
        fields |= {"cluster_id": header.cluster_id, "member_id": header.member_id, "time_ms": header.time_ms}
        fields |= {"version": header.version, "ack_policy": summary.ack_policy}
    return {name: value for name, value in fields.items() if value is not None}


def _format_name(summary: SnapshotSummary) -> str:
    return "etcd" if summary.is_from_etcd else "quorumlog"


def _warn(args: argparse.Namespace, warnings: Iterable[str]) -> None:
    for warning in warnings:
        complain(f"quorumlog {args.command}", f"warning: {warning}")


# restore


def run_restore(args: argparse.Namespace) -> Exit:
    if args.mark_compacted and args.bump_revision == 0:
        raise UsageError("--mark-compacted needs --bump-revision N, with N above 0")
    if args.replace and not (args.config_file and args.bump_revision is not None):
        raise UsageError("--replace needs --config-file and --bump-revision")
    config = _load_settings(args)
    from kvstore.snapshots.backup import SnapshotUnusable
    from kvstore.storage.errors import StateError
    from quorumlog_server.backup.replacement import expect_archiver, replace_member
    from quorumlog_server.backup.restore import ClockUnusable, check_is_new, restore
    from raft import StorageError

    command = f"quorumlog {args.command}"
    with open_backup(args.file) as file:
        try:
            if not args.replace:
                check_is_new(config.data_dir)
            elif _is_restored(args):
                text = f"this restore has already taken place, so {config.data_dir} is left as it is"
                return print_locally(args, lambda output: output.line(text))
            bump = _revision_bump(args, config, file)
            _warn_if_low_on_space(args, config, file)
            with Progress() as progress:
                summary = restore(
                    file,
                    config.data_dir,
                    config.node_id,
                    config.members,
                    bump_revision=bump,
                    mark_compacted=args.mark_compacted,
                    skip_hash_check=args.skip_hash_check,
                    on_progress=progress.bar,
                    replace=replace_member if args.replace else None,
                )
            if args.replace:
                expect_archiver(config.data_dir, summary.header)
        except SnapshotUnusable as error:
            raise UsageError(f"{args.file} is not a usable snapshot: {error}") from None
        except (FileExistsError, ClockUnusable) as error:
            raise UsageError(str(error)) from None
        except ValueError as error:
            raise UsageError(f"--bump-revision: {error}") from None
        except OSError as error:
            complain(command, f"{config.data_dir} was not created: {error.strerror or error}")
            return Exit.AFTERWARDS
        except (StateError, StorageError) as error:
            complain(command, f"{config.data_dir} was not created: {error}")
            return Exit.AFTERWARDS
    return _print_restored(args, config, summary, summary.header.revision + bump)


def _is_restored(args: argparse.Namespace) -> bool:
    """Return whether --replace has nothing to do. Raises UsageError, StorageError."""
    from kvstore.snapshots.restore import Base
    from quorumlog_server.member.earlier_restore import is_restored
    from quorumlog_server.settings.flags import load
    from raft import ConfigError

    summary, _ = check_backup(args.file, skip_hash_check=args.skip_hash_check)
    if args.bump_revision >> 62:
        raise UsageError("--bump-revision: the number is too large")
    base = Base.of(summary.digest, args.bump_revision, mark_compacted=args.mark_compacted)
    try:
        return is_restored(load(args, os.environ), base.packed())
    except ConfigError as error:
        raise UsageError("; ".join(error.faults)) from None


def _print_restored(
    args: argparse.Namespace, config: NewMember, summary: SnapshotSummary, revision: int
) -> Exit:
    from quorumlog_server.backup.report import backup_recovery

    text = f"{config.data_dir}: member {config.name} of a new cluster, revision {revision}, "
    text += f"{summary.records} records; "
    if args.replace:
        text += "any previous data is in old-cluster-N there"
    else:
        text += "restore all its members from the same file, and start each with `quorumlog serve` and the "
        text += "same flags"

    def show(output: Output) -> None:
        output.line(text)
        if not summary.is_from_etcd:
            output.line(backup_recovery(summary).report)

    status = print_locally(args, show)
    if len(config.members) > 1 and not args.replace:
        complain(f"quorumlog {args.command}", _member_list_advice(config))
    _warn(args, summary.warnings)
    return status


def _revision_bump(args: argparse.Namespace, config: NewMember, file: BinaryIO) -> int:
    """Return the amount to add to the revision. Raises UsageError, or any error from `default_bump`."""
    from quorumlog_server.backup.restore import default_bump

    if args.bump_revision is not None:
        return int(args.bump_revision)
    bump = default_bump(file)
    if len(config.members) > 1:
        raise UsageError(
            f"nothing was restored: all {len(config.members)} members must raise the revision by the same "
            f"amount. Add --bump-revision {bump} to this command, and the same number on the other hosts. "
            "For a planned move, in which nobody has written since the snapshot, 0 keeps the revisions"
        )
    return bump


def _member_list_advice(config: NewMember) -> str:
    """List the restored cluster's members. A restore sees only one host's list, which may be outdated."""
    members = sorted(
        f"{each.name} at {' and '.join(url.partition('://')[2] for url in each.peer_urls)}"
        for each in config.members.values()
    )
    return (
        f"the members are {', '.join(members)}. Each restore must print this same list, or they reject each "
        "other. If a host has moved, joined or left, correct initial-cluster and restore again"
    )


def _warn_if_low_on_space(args: argparse.Namespace, config: NewMember, file: BinaryIO) -> None:
    from kvstore.tasks.space import SpaceLimits
    from quorumlog_server.backup.restore import space_warnings

    limits = SpaceLimits(config.disk_reserve_bytes, config.quota_backend_bytes)
    with Progress() as progress:
        warnings = space_warnings(
            file, config.data_dir, limits, skip_hash_check=args.skip_hash_check, on_progress=progress.bar
        )
    _warn(args, warnings)


def _load_settings(args: argparse.Namespace) -> NewMember:
    """Validate the flags as `serve` does. Raises UsageError."""
    from quorumlog_server.settings.flags import load_new_member
    from raft import ConfigError

    try:
        config = load_new_member(args, os.environ)
    except ConfigError as error:
        raise UsageError("; ".join(error.faults)) from None
    for warning in config.warnings:
        complain(f"quorumlog {args.command}", warning)
    return config


# export


def run_export(args: argparse.Namespace) -> Exit:
    from kvstore.snapshots.backup import SnapshotReader, SnapshotUnusable
    from kvstore.snapshots.etcd.export import export
    from kvstore.snapshots.formats import is_from_etcd
    from quorumlog_server.files.part_file import SUFFIX

    path: str = args.file
    if is_same_file(args.backup, path) or is_same_file(args.backup, path + SUFFIX):
        raise UsageError(f"writing {path} would destroy {args.backup}: choose another name")
    _check_target(path, replaces=args.force)
    with open_backup(args.backup) as backup, _part_file(args) as part:
        try:
            if is_from_etcd(backup):
                raise UsageError(f"{args.backup} is already an etcd snapshot")
            reader = SnapshotReader(backup, os.fstat(backup.fileno()).st_size)
            reader.check_end()
            with Progress() as progress:
                exported = export(reader, part.file, progress.bar)
            part.commit(replaces=args.force)
        except SnapshotUnusable as error:
            raise UsageError(f"{args.backup} is not a usable snapshot: {error}") from None
        except OSError as error:
            complain(f"quorumlog {args.command}", f"{path} was not written: {error.strerror or error}")
            return Exit.AFTERWARDS
    _warn(args, exported.warnings)
    revision, compact_revision, size, digest, _ = exported
    text = f"{path}: a snapshot for etcd, revision {revision}, {size} bytes, SHA-256 {digest.hex()}"
    fields = {"revision": revision, "compact_revision": max(compact_revision, 0), "size": size}
    document = {"file": path, **fields, "sha256": digest.hex()}
    return print_locally(args, lambda output: output.result(text, json=document))
