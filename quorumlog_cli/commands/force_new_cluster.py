"""force-new-cluster: lets a member continue alone after its cluster has permanently lost quorum."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Any

from quorumlog_cli.commands.arguments import add_command
from quorumlog_cli.commands.confirmation import check_confirmation, confirms, not_confirmed
from quorumlog_cli.commands.exits import Exit, complain
from quorumlog_cli.commands.output import Output
from quorumlog_cli.commands.runner import print_locally
from quorumlog_cli.commands.snapshot import replayed_json, replayed_text
from quorumlog_cli.commands.status import size_text

if TYPE_CHECKING:
    from quorumlog_cli.backup.stopped_member import Stopped

_HELP = """\
Turn the stopped member in --data-dir into the only member of a new cluster, after the majority of the old
one was permanently lost. It keeps everything in its log, including writes that it did not know to be
committed. Start it with the flags that it had. Members of the old cluster cannot talk to it. The old data is
kept.

Never do this while a majority can still come back: you would have two clusters with different data.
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
        return not_confirmed(args)
    fields, lines = result

    def show(output: Output) -> None:
        if output.is_json:
            output.json(fields)
            return
        for line in lines:
            output.line(line)

    return print_locally(args, show, default_output="simple")


def _force(args: argparse.Namespace) -> tuple[dict[str, Any], list[str]] | None:
    """Create the new cluster. Return the result as JSON fields and as lines; None without a confirmation."""
    from quorumlog_cli.backup import new_cluster
    from quorumlog_cli.backup.interrupted import unfinished
    from quorumlog_cli.backup.stopped_member import stopped_member

    data_dir: str = args.data_dir
    kept = unfinished(data_dir)
    if kept is not None:
        new_cluster.finish(data_dir, kept)
        text = f"{data_dir}: finished the new cluster that an earlier run of this command had begun"
        return {"data_dir": data_dir, "old_data": kept}, [text, *_next_steps(kept)]
    with stopped_member(data_dir, new_cluster.WORK_PREFIX, data_dir) as stopped:
        name = new_cluster.own_entry(stopped).name
        if not args.yes and not confirms(_warning(stopped, name)):
            return None
        kept, summary = new_cluster.prepare(stopped)
        new_cluster.finish(data_dir, kept)
        replayed = stopped.member.replayed
        fields = {
            "data_dir": data_dir,
            "name": name,
            "revision": summary.header.revision,
            **replayed_json(replayed),
            "old_data": kept,
        }
        text = f"{data_dir}: member {name}, alone in a new cluster, at revision {summary.header.revision}"
        return fields, [text, replayed_text(replayed), *_next_steps(kept)]


def _warning(stopped: Stopped, name: str) -> list[str]:
    from raft import logged_members

    assert stopped.found.directory is not None
    own_id = stopped.found.directory.identity.node_id
    members = logged_members(stopped.found).values()
    others = sorted(url for member in members if member.node_id != own_id for url in member.peer_urls)
    return [
        f"{stopped.found.path} holds the data of {name}. Other members: {', '.join(others) or 'none'}",
        f"Its revision is {stopped.member.store.revision}: {replayed_text(stopped.member.replayed)}.",
        f"{name} will be the only member of a new cluster. Writes that only the others have are lost.",
        f"This writes {size_text(stopped.member.store.size_bytes())} twice, and keeps the old data.",
        "Do not continue if a majority of the old cluster can still come back.",
    ]


def _next_steps(kept: str) -> list[str]:
    return [
        "what to do next:",
        "  1. make sure that no other member of the old cluster starts again",
        "  2. start this member with the flags that it had, and check the data",
        "  3. add other members, with empty data directories: "
        "quorumlog member add NAME --peer-urls URL --learner",
        "  4. distributed transactions, if there are any, are paused until you run: quorumlog tx resume",
        f"  5. remove {kept}, the old data, when nobody needs it any more",
    ]
