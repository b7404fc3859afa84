"""force-new-cluster: lets a member continue alone after its cluster permanently loses quorum."""

from __future__ import annotations

import argparse
import time
from typing import TYPE_CHECKING, Any

from quorumlog_cli.commands.snapshot import replayed_json, replayed_text
from quorumlog_cli.commands.status import size_text
from quorumlog_cli.console.arguments import add_command, count
from quorumlog_cli.console.confirmation import check_confirmation, confirm, report_declined
from quorumlog_cli.console.exits import Exit, UsageError, complain
from quorumlog_cli.console.runner import print_locally

if TYPE_CHECKING:
    from quorumlog_server.backup.stopped_member import Stopped

_HELP = """\
Turn the stopped member in --data-dir into the only member of a new cluster, after the majority of the old
one was permanently lost. It keeps everything in its log, including writes that it did not know to be
committed. Start it with the same flags as before. Members of the old cluster cannot talk to it. The old data
is kept.

First stop the other members for good, or fence them off from all clients. Otherwise you would have two
clusters with different data.

The revision is raised beyond any that the old cluster could have reached, so fencing tokens keep growing, and
old watches end as compacted. Every lease gets its full TTL again. An ack policy is suspended until you set it
again. See `quorumlog manual two-data-centres`.
"""
_EPILOG = """\
example:
  quorumlog force-new-cluster --data-dir n1.data
exit status:
  0  done
  1  refused: the member is running, its data is damaged, or the directory has none; nothing was changed
  2  bad argument, or no confirmation
  6  the disk failed. Repair it and run the command again: it resumes where it stopped
"""


def add_arguments(subparsers: Any) -> None:
    parser = add_command(
        subparsers,
        "force-new-cluster",
        run_force,
        "recover from a permanent loss of quorum, with one surviving member",
        _HELP,
        _EPILOG,
    )
    parser.add_argument(
        "--data-dir", metavar="PATH", required=True, help="data directory of the remaining member"
    )
    parser.add_argument(
        "--bump-revision",
        metavar="N",
        type=count,
        help="raise the revision by N (default: to the number of microseconds since 2026)",
    )
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")


def run_force(args: argparse.Namespace) -> Exit:
    from kvstore.storage.errors import StateError
    from raft import StorageError

    check_confirmation(args)
    try:
        result = _force(args)
    except (StorageError, StateError) as error:
        complain(f"quorumlog {args.command}", f"nothing was changed: {error}")
        return Exit.REFUSED
    except OSError as error:
        name = error.filename or args.data_dir
        complain(
            f"quorumlog {args.command}",
            f"{name}: {error.strerror or error}. Nothing is lost: repair the disk, and run this again",
        )
        return Exit.AFTERWARDS
    if result is None:
        return report_declined(args)
    fields, lines = result
    return print_locally(args, lambda output: output.result(*lines, json=fields))


def _force(args: argparse.Namespace) -> tuple[dict[str, Any], list[str]] | None:
    """Create the new cluster. Return the result as JSON fields and as lines; None if not confirmed."""
    from quorumlog_server.backup import new_cluster
    from quorumlog_server.backup.stopped_member import stopped_member
    from quorumlog_server.files.interrupted import unfinished
    from quorumlog_server.files.restored_note import read_recovery

    data_dir: str = args.data_dir
    old_data = unfinished(data_dir)
    if old_data is not None:
        new_cluster.finish(data_dir, old_data)
        text = f"{data_dir}: finished the new cluster that an earlier run of this command had begun"
        recovery = read_recovery(data_dir)
        policy, report = ("", []) if recovery is None else (recovery.policy, [recovery.report])
        lines = [text, *report, *_next_steps(old_data, policy)]
        return {"data_dir": data_dir, "old_data": old_data, "suspended_ack_policy": policy or None}, lines
    with stopped_member(data_dir, new_cluster.WORK_PREFIX, data_dir) as stopped:
        name, survivor = new_cluster.own_entry(stopped).name, new_cluster.describe_survivor(stopped)
        recovery, old_revision = survivor.recovery(), stopped.member.store.revision
        bump = _revision_bump(old_revision, args.bump_revision)
        if not args.yes and not confirm(_warning(stopped, name, recovery.report)):
            return None
        old_data, _ = new_cluster.prepare(
            stopped, bump, lambda text: complain(f"quorumlog {args.command}", f"warning: {text}")
        )
        new_cluster.finish(data_dir, old_data)
        replayed = stopped.member.replayed
    fields = {
        "data_dir": data_dir,
        "name": name,
        "revision": old_revision + bump,
        "old_revision": old_revision,
        "bump_revision": bump,
        **replayed_json(replayed),
        "suspended_ack_policy": recovery.policy or None,
        "may_lack_acknowledged_writes": not survivor.has_all_writes,
        "report": recovery.report,
        "old_data": old_data,
    }
    return fields, [
        f"{data_dir}: member {name}, alone in a new cluster, at revision {old_revision + bump}",
        replayed_text(replayed),
        f"the revision was {old_revision}, and is raised by {bump}",
        recovery.report,
        *_next_steps(old_data, recovery.policy),
    ]


def _revision_bump(revision: int, given: int | None) -> int:
    """Return the amount to add to the revision. Raises UsageError."""
    from kvstore.snapshots.restore import REVISION_MAX
    from quorumlog_server.backup.report import BUMP_WITHOUT_CLOCK, safe_bump

    now_s = time.time()
    bump = (safe_bump(revision, now_s, now_s) or BUMP_WITHOUT_CLOCK) if given is None else given
    if revision + bump > REVISION_MAX:
        raise UsageError(
            f"--bump-revision: the revision would be {revision + bump}; the largest is {REVISION_MAX}"
        )
    return bump


def _warning(stopped: Stopped, name: str, report: str) -> list[str]:
    from raft.internal import logged_members

    assert stopped.found.directory is not None
    own_id = stopped.found.directory.identity.node_id
    members = logged_members(stopped.found).values()
    others = sorted(url for member in members if member.node_id != own_id for url in member.peer_urls)
    return [
        f"{stopped.found.path} holds the data of {name}. Other members: {', '.join(others) or 'none'}",
        f"Its revision is {stopped.member.store.revision}: {replayed_text(stopped.member.replayed)}.",
        f"{name} will be the only member of a new cluster. Writes that only the others have are lost.",
        f"In the new cluster, {report}.",
        f"This writes {size_text(stopped.member.store.size_bytes())} twice, and keeps the old data.",
        "Continue only if the other members are stopped for good, or fenced off from all clients.",
    ]


def _next_steps(old_data: str, policy: str) -> list[str]:
    set_policy = f"once the members have their labels, set the ack policy again: quorumlog ack set {policy}"
    steps = [
        "ensure no other member of the old cluster is running or can restart, unless this is only a copy",
        "if acknowledged writes may be missing, so may locks: wait for their longest TTL",
        "start this member with the same flags as before, and check the data",
        "distributed transactions, if there are any, are paused until you run: quorumlog tx resume",
        "add other members, with empty data directories: quorumlog member add NAME --peer-urls URL --learner",
        *([set_policy] if policy else []),
        f"remove {old_data}, the old data, once it is no longer needed",
    ]
    return ["what to do next:", *(f"  {number}. {step}" for number, step in enumerate(steps, 1))]
