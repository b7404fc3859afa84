"""members, member and move-leader: list the members, change them, and choose the leader."""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final

from quorumlog._text.words import split_list
from quorumlog_cli.console import output as out
from quorumlog_cli.console.arguments import add_command, add_group, word
from quorumlog_cli.console.exits import Exit, UsageError
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.runner import run, with_client
from quorumlog_server.environment import stray_part
from quorumlog_server.member_names import with_names

if TYPE_CHECKING:
    from kvstore.client import Client, Member, MemberAddResult, MemberListResult

_LIST_HELP = "List the members of the cluster and their addresses."

_LIST_EXAMPLES = """\
examples:
  quorumlog members
  quorumlog members --consistency s      as one member knows them; works without a majority
"""

_MEMBER_HELP = """\
Change the members of the cluster. MEMBER is a name, or an id in hexadecimal as `members` prints it.
`quorumlog manual members` shows how to grow, shrink and repair a cluster step by step.
"""

_MEMBER_EXAMPLES = """\
examples:
  quorumlog member add n4 --peer-urls http://127.0.0.1:2410 --learner
  quorumlog member promote n4
  quorumlog member remove n1
"""

_ADD_HELP = """\
Add a member, and print the settings with which to start it.

Use --learner: a learner receives the log, but has no vote until you promote it. A new voter counts towards
the majority at once, even while it is not running or still has to catch up. A cluster of one stops serving
until its second voter runs.
"""

_ADD_EXAMPLES = """\
example:
  quorumlog member add n4 --peer-urls http://127.0.0.1:2410 --learner > n4.env
  (set -a; . ./n4.env; quorumlog serve --listen-peer-urls http://127.0.0.1:2410 \\
    --listen-client-urls http://127.0.0.1:2409) &
  quorumlog member promote n4
"""

_REMOVE_HELP = """\
Remove a member permanently. Its process exits as soon as it finds out, and its data directory cannot be
reused. The cluster refuses if the remaining reachable members would not form a majority.

This also works for a member that --target-voters has evicted already: its machine then no longer rejoins.
"""

_UPDATE_HELP = """\
Change the address at which the other members reach MEMBER. It must listen there: restart it with the new
--listen-peer-urls, or have it listen on both addresses beforehand.
"""

_PROMOTE_HELP = """\
Turn a learner into a voter. This fails while the learner is far behind the leader: retry later.
"""

_REPLACE_HELP = """\
Replace MEMBER with a new member in one step, for example after its disk was lost. Print the settings with
which to start the new one, as `add` does. It may have the same peer URLs, but always gets a new id. etcd
does not support this: there, remove the old member and add the new one.
"""

_MOVE_HELP = """\
Hand leadership over to MEMBER, a name or an id in hexadecimal. The command finds the leader itself. A rolling
restart does not need this: a leader that is stopped by SIGTERM hands over before it exits.
"""

_MOVE_EXAMPLES = """\
example:
  quorumlog move-leader n2
"""

_SHELL_SPECIAL: Final = re.compile(r'["$`\\]')
"""Characters that are special to the shell inside double quotes. Names come from other members."""
_ESCAPE_TEMPLATE: Final = r"\\\g<0>"

_MEMBER_ARGUMENT_HELP = "name of the member, or its id in hexadecimal"


def add_arguments(subparsers: Any) -> None:
    members = add_command(subparsers, "members", run_list, "list the members", _LIST_HELP, _LIST_EXAMPLES)
    _add_list_options(members)

    commands = add_group(subparsers, "member", "add, remove, replace members", _MEMBER_HELP, _MEMBER_EXAMPLES)

    _add_list_options(add_command(commands, "member list", run_list, "list the members", _LIST_HELP))

    add = add_command(commands, "member add", run_add, "add a member", _ADD_HELP, _ADD_EXAMPLES)
    add.add_argument("name", metavar="NAME", help="name of the new member")
    _add_peer_urls(add)
    add.add_argument("--learner", action="store_true", help="add it without a vote, until it is promoted")

    remove = add_command(commands, "member remove", run_remove, "remove a member permanently", _REMOVE_HELP)
    remove.add_argument("member", metavar="MEMBER", help=_MEMBER_ARGUMENT_HELP)

    update = add_command(commands, "member update", run_update, "change a member's peer URLs", _UPDATE_HELP)
    update.add_argument("member", metavar="MEMBER", help=_MEMBER_ARGUMENT_HELP)
    _add_peer_urls(update)

    promote = add_command(
        commands, "member promote", run_promote, "promote a learner to a voter", _PROMOTE_HELP
    )
    promote.add_argument("member", metavar="MEMBER", help=_MEMBER_ARGUMENT_HELP)

    replace = add_command(
        commands, "member replace", run_replace, "replace a member with a new one", _REPLACE_HELP
    )
    replace.add_argument("member", metavar="MEMBER", help=_MEMBER_ARGUMENT_HELP)
    replace.add_argument("name", metavar="NAME", help="name of the new member")
    _add_peer_urls(replace)

    move = add_command(
        subparsers,
        "move-leader",
        run_move_leader,
        "hand leadership to another member",
        _MOVE_HELP,
        _MOVE_EXAMPLES,
    )
    move.add_argument("member", metavar="MEMBER", help=_MEMBER_ARGUMENT_HELP)


def _add_peer_urls(parser: argparse.ArgumentParser) -> None:
    text = "addresses at which the other members reach it"
    parser.add_argument("--peer-urls", metavar="http://HOST:PORT,...", required=True, type=_urls, help=text)


def _add_list_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--consistency",
        type=word,
        choices=("l", "s"),
        default="l",
        help="l: linearizable (default); s: serializable, as one member knows them, which may be stale",
    )


def _urls(text: str) -> tuple[str, ...]:
    urls = tuple(split_list(text))
    if not all(map(str.isprintable, urls)):  # this excludes invalid UTF-8 as well
        raise argparse.ArgumentTypeError(f"{text!r} is not a list of URLs")
    return urls


@with_client(is_write=False, default_output="table")
async def run_list(args: argparse.Namespace, client: Client, output: Output) -> None:
    result = await client.member_list(linearizable=args.consistency == "l")
    if output.is_json:
        output.json(out.members_json(result))
        return
    rows = [
        (
            f"{member.member_id:x}",
            "started" if member.name else "unstarted",
            member.name,
            " ".join(member.peer_urls),
            " ".join(member.client_urls),
            "learner" if member.is_learner else "voter",
        )
        for member in result.members
    ]
    output.rows(("ID", "STATE", "NAME", "PEER URLS", "CLIENT URLS", "KIND"), rows)


def run_add(args: argparse.Namespace) -> Exit:
    async def action(client: Client, output: Output) -> None:
        result = await client.member_add(args.peer_urls, is_learner=args.learner, name=args.name)
        kind = "learner" if result.member.is_learner else "voter"
        _print_added(output, args.name, result, f"added as {kind} to")

    _check_name(args.name)
    return run(args, action, is_write=True)


def run_replace(args: argparse.Namespace) -> Exit:
    async def action(client: Client, output: Output) -> None:
        old_id = await find_member(client, args.member)
        result = await client.member_replace(old_id, args.peer_urls, name=args.name)
        _print_added(output, args.name, result, f"takes the place of {old_id:x} in")

    _check_name(args.name)
    return run(args, action, is_write=True)


@with_client(is_write=True)
async def run_remove(args: argparse.Namespace, client: Client, output: Output) -> None:
    from kvstore.client import RequestRefused

    members = (await client.member_list(unstarted_name=args.member)).members
    is_listed = any(member.name == args.member for member in members)
    member_id = _resolve_member(members, args.member) if is_listed else _parse_id(args.member)
    try:
        result = await client.member_remove(member_id, evicted_name=args.member)
    except RequestRefused as error:
        if error.code == "NOT_FOUND" and not member_id:
            raise _unknown_member_error(members, args.member) from None
        raise
    shown = f"{member_id:x}" if member_id else args.member
    _print_changed(output, result, f"member {shown} removed from")


@with_client(is_write=True)
async def run_update(args: argparse.Namespace, client: Client, output: Output) -> None:
    member_id = await find_member(client, args.member)
    result = await client.member_update(member_id, args.peer_urls)
    _print_changed(output, result, f"member {member_id:x} updated in")


@with_client(is_write=True)
async def run_promote(args: argparse.Namespace, client: Client, output: Output) -> None:
    member_id = await find_member(client, args.member)
    result = await client.member_promote(member_id)
    _print_changed(output, result, f"member {member_id:x} is a voter now in")


@with_client(is_write=False)
async def run_move_leader(args: argparse.Namespace, client: Client, output: Output) -> None:
    members = (await client.member_list()).members
    target = _resolve_member(members, args.member)
    old = await _transfer_leadership(client, members, target)
    change = f"stays with {old:x}" if old == target else f"moved from {old:x} to {target:x}"
    names = {member.member_id: member.name for member in members}
    output.result(with_names(f"leadership {change}", names), json={"from": old, "to": target})


async def _transfer_leadership(client: Client, members: Iterable[Member], target: int) -> int:
    """Find the leader, request a leadership transfer, and return the old leader's id. Raises ClientError."""
    from kvstore.client import ClientError, Unavailable
    from quorumlog_cli.member_status import query_endpoints

    answers = await query_endpoints(client)
    statuses = [answer for answer in answers.values() if not isinstance(answer, ClientError)]
    newest = max(statuses, key=lambda answer: (bool(answer.leader), answer.raft_term), default=None)
    if newest is None or not newest.leader:
        raise Unavailable("no leader is known to any endpoint", code="UNAVAILABLE")
    leader = newest.leader
    for endpoint, answer in answers.items():
        if not isinstance(answer, ClientError) and answer.header.member_id == leader:
            await client.move_leader(endpoint, target)
            return leader
    # The leader is not among the endpoints, but the member list has its address.
    urls = next((member.client_urls for member in members if member.member_id == leader), ())
    if not urls:
        raise Unavailable(f"the leader, {leader:x}, has published no client URL", code="UNAVAILABLE")
    async with client.elsewhere(urls) as leader_client:
        await leader_client.move_leader(leader_client.endpoints[0], target)
    return leader


async def find_member(client: Client, text: str) -> int:
    """Return the id of the member with this name or id. Raises UsageError, ClientError."""
    return _resolve_member((await client.member_list(unstarted_name=text)).members, text)


def _resolve_member(members: Sequence[Member], text: str) -> int:
    """Prefer an id to a name. Return an unknown id unchanged: the server will reject it."""
    member_id = _parse_id(text)
    named = [member.member_id for member in members if member.name == text]
    if any(member.member_id == member_id for member in members):
        return member_id
    if len(named) == 1:
        return named[0]
    if named:
        ids = ", ".join(f"{member_id:x}" for member_id in named)
        raise UsageError(f"several members are called {text}: {ids}; specify the id")
    if not member_id:
        raise _unknown_member_error(members, text)
    return member_id


def _parse_id(text: str) -> int:
    """Parse a hexadecimal member id. Return 0 if it is invalid."""
    try:
        member_id = int(text, 16) if not text.startswith(("-", "+")) else 0
    except ValueError:
        return 0
    return member_id if 0 < member_id < 2**64 else 0


def _unknown_member_error(members: Sequence[Member], text: str) -> UsageError:
    nameless = [f"{m.member_id:x} ({', '.join(m.peer_urls)})" for m in members if not m.name]
    hint = f". A member may have no name until it has started: {'; '.join(nameless)}" if nameless else ""
    return UsageError(f"no member is called {text}, and it is not a hexadecimal id{hint}")


def _check_name(name: str) -> None:
    if not name or any(c in name for c in "=,/"):
        raise UsageError(f"{name!r} cannot be the name of a member: names must not contain = , or /")
    if stray := stray_part(name):
        raise UsageError(f"{name!r} cannot be the name of a member: it has {stray}")


def _print_added(output: Output, name: str, result: MemberAddResult, outcome: str) -> None:
    """Print the result and, as etcdctl does, the settings with which to start the new member."""
    if output.is_json:
        output.json(out.member_add_json(result))
        return
    new = result.member

    def unique_name(member: Member) -> str:
        """Return a unique name: `serve` treats entries with the same name as one member."""
        if member.member_id == new.member_id:
            return name
        return member.name if member.name not in ("", name) else f"{member.member_id:x}"

    cluster = [f"{unique_name(member)}={url}" for member in result.members for url in member.peer_urls]
    output.line(f"# member {new.member_id:x} {outcome} cluster {result.header.cluster_id:x}")
    for setting, value in (
        ("NAME", name),
        ("INITIAL_CLUSTER", ",".join(cluster)),
        ("INITIAL_ADVERTISE_PEER_URLS", ",".join(new.peer_urls)),
        ("INITIAL_CLUSTER_STATE", "existing"),
    ):
        output.line(f'QUORUMLOG_{setting}="{_SHELL_SPECIAL.sub(_ESCAPE_TEMPLATE, value)}"')


def _print_changed(output: Output, result: MemberListResult, outcome: str) -> None:
    output.result(f"{outcome} cluster {result.header.cluster_id:x}", json=out.members_json(result))
