"""ack: manages the cluster's ack policy and member labels, and shows the policy's state."""

from __future__ import annotations

import argparse
import math
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, Final

from quorumlog._text.words import plain, split_list, split_pair
from quorumlog_cli.commands.members import find_member
from quorumlog_cli.console.ack_options import replicas, state_for_people
from quorumlog_cli.console.arguments import add_command, add_group, count, duration_s, word
from quorumlog_cli.console.exits import Exit, UsageError, complain
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.runner import run, with_client

if TYPE_CHECKING:
    from kvstore.client import AckMember, AckSettings, AckStatus, Client, ClientError

_ACK_HELP = """\
Semi-sync replication: make writes wait for more acknowledgements than Raft needs.

Raft commits a write once a majority of the members has it on disk. The ack policy can also require a number
of replicas, or replicas with certain labels, before the client gets its reply, as MySQL's semi-synchronous
replication does. It is off by default. See `quorumlog manual semi-sync`.
"""

_SHOW_HELP = """\
Print the semi-sync ack policy, its state, whether it is met now, the replication progress of each member, and
the counters of each endpoint. APPLIED is known only while the policy is on and requires the stage `applied`.

The state is `sync` (the policy is enforced), `degraded` (it timed out, and a majority is enough), `unmet`
(it timed out, and writes fail; `degraded` in JSON), or `recovering` (it is met again, but not yet for
--recover-hold). On a terminal, the policy is explained in sentences; `-o simple` lists its settings instead.

Exit status 0: every endpoint answered and has a leader. 3: an endpoint did not answer, or has no leader.
"""

_COUNTERS_HELP = """\
counters (named like MySQL's Rpl_semi_sync_source_* variables; a member counts the writes of its own clients):
  clients                   connected members, besides the leader, that count towards the policy
  yes_tx, no_tx             writes that met the policy or their own --ack options, and writes that did not.
                            Puts that shared a log entry count once
  policy_failed_tx          the writes in no_tx that failed with an error
  no_times                  transitions to `degraded`
  state_changes_total       all state transitions
  wait_sessions             writes that are waiting now
  tx_waits, tx_..._time_us  writes that had to wait, and for how long
  net_waits, net_...        acknowledgements that arrived while a write waited, and the time until each
  wait_timeouts             waits that timed out
  wait_pos_backtraverse     acknowledgements that arrived out of order
  timefunc_failures         how often the clock went backwards
  wait_histogram_...        wait times of all writes, including those that did not have to wait
  leader_acked_tx           writes acknowledged by the leader alone (`put --ack leader`)
  leader_ack_lost           how many of those were lost. A member that crashed no longer counts its own
  leader_ack_unknown        how many of those are too old for the log to tell
"""

POLICY_WAIT_S: Final = 0.5
"""How long `ack set` waits for the new policy to be met, since the log entry that sets it may still be
replicating. Healthy members need much less time, and unhealthy ones are not worth waiting for."""
POLICY_POLL_S: Final = 0.1

BARE_WAIT_S_MAX: Final = 60
"""The longest --wait-timeout that may be given without a unit."""

_SET_HELP = """\
Change the semi-sync ack policy of the whole cluster. Settings that you leave out stay as they are. The
cluster refuses a policy that its members and their labels cannot meet.

A new cluster requires only a majority, and its other settings are:
  --stage persisted --wait-point after_apply --wait-timeout 3s --on-timeout fail
  --wait-no-replica --recover-hold 5s --no-count-learners

After force-new-cluster or a restore, `doctor` reports that the policy is off until you set one, or run this
with --off.
"""

_SET_EXAMPLES = """\
examples:
  quorumlog ack set --replicas 2                            wait for two members besides the leader
  quorumlog ack set --require zone=dr:1                     also wait for one member labelled zone=dr
  quorumlog ack set --require zone:2 --on-timeout degrade   two zones; fall back to a majority if one is down
  quorumlog ack set --wait-point before_apply               hide each write until the policy is met
  quorumlog ack set --off                                   require only a majority again
"""

_LABELS_HELP = """\
Replace all labels of MEMBER, a name or an id in hexadecimal. Without NAME=VALUE, print its labels. `ack set
--require` refers to them. If the member runs with --labels, those apply again after its next restart.
"""

_LABELS_EXAMPLES = """\
examples:
  quorumlog ack labels n3                  print them
  quorumlog ack labels n3 zone=dr rack=7
  quorumlog ack labels n3 --none           remove them
"""

_CONFIRM_HELP = """\
Print the outcome of a write that only the leader had acknowledged: committed, lost, pending (not decided
yet), or unknown (the log no longer reaches back that far). TERM and INDEX are those that `put --ack leader`
printed.

Exit status 0: committed. 5: anything else.
"""


def add_arguments(subparsers: Any) -> None:
    commands = add_group(
        subparsers,
        "ack",
        "semi-sync replication: require more acknowledgements than a majority",
        _ACK_HELP,
        _SET_EXAMPLES,
    )

    add_command(commands, "ack show", run_show, "print the policy and its state", _SHOW_HELP, _COUNTERS_HELP)
    setting = add_command(commands, "ack set", run_set, "change the policy", _SET_HELP, _SET_EXAMPLES)
    _add_settings(setting)

    labels = add_command(
        commands,
        "ack labels",
        run_labels,
        "print or replace a member's labels",
        _LABELS_HELP,
        _LABELS_EXAMPLES,
    )
    labels.add_argument("member", metavar="MEMBER", help="name of the member, or its id in hexadecimal")
    labels.add_argument(
        "labels",
        metavar="NAME=VALUE",
        nargs="*",
        type=_parse_labels,
        help="its new labels, separated by spaces or commas",
    )
    labels.add_argument("--none", action="store_true", help="remove all its labels")

    confirm = add_command(
        commands, "ack confirm", run_confirm, "print the outcome of a `put --ack leader`", _CONFIRM_HELP
    )
    confirm.add_argument("term", metavar="TERM", type=count, help="Raft term of the write")
    confirm.add_argument("index", metavar="INDEX", type=count, help="index of the write in the log")


def _add_settings(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--off",
        action="store_true",
        help="turn semi-sync off: require only a majority, and reset --on-timeout to fail",
    )
    parser.add_argument(
        "--replicas", metavar="N", type=replicas, help="wait for N members besides the leader"
    )
    parser.add_argument(
        "--require",
        metavar="RULE",
        type=_parse_rule,
        action="append",
        help="zone=dr:1 waits for one member labelled zone=dr; zone:2 waits for members in two different "
        "zones. The leader counts. May be given several times; replaces all earlier rules",
    )
    parser.add_argument("--no-require", action="store_true", help="remove all label rules")
    parser.add_argument(
        "--stage",
        type=word,
        choices=("persisted", "applied"),
        help="when a member counts: once it has the write on disk (persisted), or once its readers can see "
        "it (applied)",
    )
    parser.add_argument(
        "--wait-point",
        type=word,
        choices=("after_apply", "before_apply"),
        help="after_apply: only the reply waits; before_apply: nobody sees the write until the policy is "
        "met, and lease renewals wait too",
    )
    parser.add_argument(
        "--wait-timeout",
        metavar="TIME",
        type=_parse_wait_timeout,
        help="how long a write waits for the policy. Give clients a longer timeout",
    )
    parser.add_argument(
        "--on-timeout",
        type=word,
        choices=("fail", "degrade"),
        help="fail: the write is committed, but returns the error `committed, ack policy unmet`; degrade: "
        "fall back to a majority, until the policy has been met again for --recover-hold",
    )
    parser.add_argument(
        "--wait-no-replica",
        action=argparse.BooleanOptionalAction,
        help="whether writes wait even while too few members are up to meet the policy",
    )
    parser.add_argument(
        "--recover-hold",
        metavar="TIME",
        type=duration_s,
        help="how long a degraded policy must be met again before its state returns to sync",
    )
    parser.add_argument(
        "--count-learners",
        action=argparse.BooleanOptionalAction,
        help="whether learners (non-voting members) count towards the policy",
    )


def run_set(args: argparse.Namespace) -> Exit:
    settings = _parse_settings(args)

    async def action(client: Client, output: Output) -> None:
        updated, state = await client.ack_set(settings)
        is_met = await _wait_until_met(client, updated) if updated.is_on else None
        if output.is_json:
            output.json({**_settings_json(updated), "state": state, "met": is_met})
        else:
            output.text_lines(explain_policy(updated, state, is_met))

    return run(args, action, is_write=True)


async def _wait_until_met(client: Client, settings: AckSettings) -> bool | None:
    """Return whether the policy is met; None if no endpoint can determine it, or the policy changed again."""
    import asyncio

    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + POLICY_WAIT_S
    first: AckStatus | None = None
    while True:
        statuses, _errors = await _query_all(client, timeout_s=POLICY_WAIT_S)
        matching = {e: a for e, a in statuses.items() if a.leader and a.settings == settings}
        is_met = None
        if matching:
            status = _most_recent(matching)
            first = first or status
            is_met = bool(_is_met_now(status)) and (
                status.is_met or _all_persisted(status, first.commit_index)
            )
        if is_met or loop.time() > deadline_s:
            return is_met
        await asyncio.sleep(POLICY_POLL_S)


def _all_persisted(status: AckStatus, index: int) -> bool:
    """Return whether all live members persisted `index`. A member that just failed still counts as live."""
    return all(member.persisted_index >= index for member in status.members if member.is_heard)


def _parse_settings(args: argparse.Namespace) -> AckSettings:
    from kvstore.client import AckRule, AckSettings

    if args.require and args.no_require:
        raise UsageError("--require and --no-require are mutually exclusive")
    if args.off and (args.replicas or args.require):
        raise UsageError("--off cannot be combined with --replicas or --require")
    rules = tuple(AckRule(*rule) for rule in args.require or ())
    settings = AckSettings(
        replicas=0 if args.off else args.replicas,
        rules=rules if rules or args.off or args.no_require else None,
        stage=args.stage,
        counts_learners=args.count_learners,
        wait_point=args.wait_point,
        wait_timeout_ms=_milliseconds(args.wait_timeout),
        on_timeout=args.on_timeout or ("fail" if args.off else None),
        wait_no_replica=args.wait_no_replica,
        recover_hold_ms=_milliseconds(args.recover_hold),
    )
    if settings == AckSettings():
        raise UsageError("no settings were given")
    return settings


def _parse_wait_timeout(text: str) -> float:
    """Parse a duration. A large number needs a unit, since MySQL's equivalent setting is in milliseconds."""
    number = plain(text).strip()
    with suppress(ValueError):
        if BARE_WAIT_S_MAX < float(number) < math.inf:
            raise argparse.ArgumentTypeError(f"{text!r} needs a unit: write {number}ms or {number}s")
    return duration_s(text)


def _milliseconds(seconds: float | None) -> int | None:
    return None if seconds is None else max(1, round(seconds * 1000))


def run_labels(args: argparse.Namespace) -> Exit:
    async def action(client: Client, output: Output) -> None:
        member_id = await find_member(client, args.member)
        if is_change:
            await client.ack_set_labels(member_id, new_labels)
            labels = new_labels
        else:
            labels = await _fetch_labels(client, member_id)
        output.result(
            f"member {member_id:x} has the labels {_labels_text(labels) or 'none'}",
            json={"ID": member_id, "labels": dict(labels)},
        )

    new_labels = tuple(label for argument in args.labels for label in argument)
    if args.none and new_labels:
        raise UsageError("--none and NAME=VALUE are mutually exclusive")
    if len(dict(new_labels)) < len(new_labels):
        raise UsageError("a label is given twice")
    is_change = bool(args.none or new_labels)
    return run(args, action, is_write=is_change)


async def _fetch_labels(client: Client, member_id: int) -> tuple[tuple[str, str], ...]:
    """Fetch a member's labels. Raises UsageError, ClientError."""
    statuses, errors = await _query_all(client)
    if not statuses:
        raise errors[0]
    for member in _most_recent(statuses).members:
        if member.member_id == member_id:
            return member.labels
    raise UsageError(f"no member has the id {member_id:x}")


@with_client(is_write=False)
async def run_confirm(args: argparse.Namespace, client: Client, output: Output) -> Exit:
    from kvstore.client import LeaderAck

    outcome = await client.confirm_write(LeaderAck(args.term, args.index))
    output.result(outcome, json={"term": args.term, "index": args.index, "fate": outcome})
    return Exit.OK if outcome == "committed" else Exit.NEGATIVE


@with_client(is_write=False, default_output="table")
async def run_show(args: argparse.Namespace, client: Client, output: Output) -> Exit:
    statuses, errors = await _query_all(client)
    if not statuses:
        raise errors[0]
    latest = _most_recent(statuses)
    if output.is_json:
        output.json({**_status_json(latest), "counters": {e: dict(a.counters) for e, a in statuses.items()}})
    else:
        _print_status(output, latest)
        _print_counters(output, statuses)
    if errors:
        total = len(errors) + len(statuses)
        complain("quorumlog ack show", f"{len(errors)} of {total} endpoints did not answer")
        return Exit.UNAVAILABLE
    leaderless = await _find_leaderless(client)
    if leaderless:
        complain("quorumlog ack show", f"there is no leader on {', '.join(leaderless)}")
        return Exit.UNAVAILABLE
    return Exit.OK


async def _query_all(
    client: Client, *, timeout_s: float | None = None
) -> tuple[dict[str, AckStatus], list[ClientError]]:
    """Return the ack status by endpoint, and the errors of the endpoints that failed."""
    from kvstore.client import ClientError

    results = await client.ack_status_all(timeout_s=timeout_s)
    statuses = {url: status for url, status in results.items() if not isinstance(status, ClientError)}
    return statuses, [error for error in results.values() if isinstance(error, ClientError)]


async def _find_leaderless(client: Client) -> list[str]:
    """Return the endpoints that have no leader. `AckStatus.leader` cannot be used for this, since it names
    the source of the replication progress, which is reported only while a policy is set."""
    from kvstore.client import ClientError

    answers = await client.status_all()
    return [e for e, a in answers.items() if not isinstance(a, ClientError) and not a.leader]


def _most_recent(statuses: Mapping[str, AckStatus]) -> AckStatus:
    """Return the leader's own response, or else the most recent view of the leader's state."""
    return max(
        statuses.values(),
        key=lambda status: (
            bool(status.leader),
            status.header.raft_term,
            status.leader == status.header.member_id,
            status.commit_index,
        ),
    )


def _is_met_now(status: AckStatus) -> bool | None:
    if status.health is not None and status.health.is_met is not None:
        return status.health.is_met
    return status.is_met if status.leader else None


def _print_policy(output: Output, status: AckStatus) -> None:
    if output.is_terminal and output.is_table:  # scripts may parse the lines below
        output.text_lines(explain_policy(status.settings, status.state, _is_met_now(status)))
        return
    output.line(f"policy: {_policy_text(status.settings)}")
    if status.settings.is_on:
        met = {True: "yes", False: "no", None: "-"}[_is_met_now(status)]
        state = state_for_people(status.state, status.settings.on_timeout)
        output.line(f"state: {state}, met now: {met}, acknowledged by {status.acked} besides the leader")


def _print_status(output: Output, status: AckStatus) -> None:
    _print_policy(output, status)
    if status.health is not None and status.health.reason:
        output.line(f"unmet: {status.health.reason}")
    if status.recovery is not None:
        output.line(f"after a recovery: {status.recovery.report}")
    header = ("ID", "NAME", "ROLE", "LABELS", "HEARD", "PERSISTED", "APPLIED", "LAG", "LAG BYTES", "LAST ACK")
    rows = [_member_cells(member, show_applied=status.tells_applied) for member in status.members]
    output.rows(header, rows)


def _member_cells(member: AckMember, *, show_applied: bool) -> tuple[str, ...]:
    role = "leader" if member.is_leader else "learner" if member.is_learner else "follower"
    identity = (f"{member.member_id:x}", member.name or "-", role, _labels_text(member.labels) or "-")
    if not member.is_known:
        return (*identity, "-", "-", "-", "-", "-", "-")
    return (
        *identity,
        "yes" if member.is_heard else "no",
        str(member.persisted_index),
        str(member.applied_index) if show_applied and member.applied_index else "-",
        str(member.lag_entries),
        "-" if member.lag_bytes is None else str(member.lag_bytes),
        "-" if member.last_ack_age_ms is None else f"{member.last_ack_age_ms} ms",
    )


def _print_counters(output: Output, statuses: Mapping[str, AckStatus]) -> None:
    """Print the nonzero counters in one column per endpoint, since each counts its own clients' writes."""
    nonzero = {name for status in statuses.values() for name, value in status.counters.items() if value}
    names = sorted(nonzero, key=_natural_order)
    if not names:
        return
    output.line("")
    rows = [(name, *(str(a.counters.get(name, 0)) for a in statuses.values())) for name in names]
    output.rows(("COUNTER", *statuses), rows)


def _natural_order(name: str) -> list[tuple[str, int]]:
    """Return a sort key that puts le_2ms before le_10ms."""
    return [(text, int(number or 0)) for text, number in re.findall(r"(\D*)(\d*)", name)]


def _policy_text(settings: AckSettings) -> str:
    if not settings.is_on:
        return "off: a majority is enough"
    requirements = [f"{settings.replicas} replicas"] if settings.replicas else []
    requirements += [str(rule) for rule in settings.rules or ()]
    return (
        f"{' and '.join(requirements)}, {settings.stage}, {settings.wait_point}, {settings.on_timeout} after "
        f"{settings.wait_timeout_ms} ms, {'wait' if settings.wait_no_replica else 'do not wait'} if too few "
        f"members are up, recover hold {settings.recover_hold_ms} "
        f"ms{', learners count' if settings.counts_learners else ''}"
    )


def explain_policy(settings: AckSettings, state: str, is_met: bool | None) -> Iterator[str]:
    """Yield sentences that explain how a policy affects a write."""
    if not settings.is_on:
        yield "The ack policy is off. Each write waits only for a majority."
        return
    awaited = [f"the rule {rule}" for rule in settings.rules or ()]
    if settings.replicas:
        noun = "replicas" if settings.replicas > 1 else "replica"
        awaited.insert(0, f"{settings.replicas} {noun} besides the leader")
    member = "A replica, even one without a vote," if settings.counts_learners else "A replica"
    stage = "has applied the write" if settings.stage == "applied" else "has the write on disk"
    yield f"Each write waits for {' and '.join(awaited)}. {member} counts once it {stage}."
    if settings.wait_point == "before_apply":
        yield "Until then, nobody can read the write."
    when = f"After {settings.wait_timeout_ms} ms"
    if not settings.wait_no_replica:
        when += ", or at once if too few members are up"
    if settings.on_timeout == "degrade":
        yield f"{when}, a majority is enough, until the policy has held for {settings.recover_hold_ms} ms."
    else:
        yield f"{when}, the client gets an error. That does not undo the write."
    met = {None: "is set", True: "is met now", False: "is not met now"}[is_met]
    yield f"The policy {met} (state: {state_for_people(state, settings.on_timeout)})."


def _status_json(status: AckStatus) -> dict[str, Any]:
    return {
        **_settings_json(status.settings),
        "state": status.state,
        "leader": status.leader,
        "commit_index": status.commit_index,
        "met": bool(_is_met_now(status)),
        "blocked_by": status.health.blocked_by if status.health else [],
        "recovery": status.recovery and asdict(status.recovery),
        "acked": status.acked,
        "members": [
            {
                "ID": member.member_id,
                "name": member.name,
                "is_leader": member.is_leader,
                "is_learner": member.is_learner,
                "labels": dict(member.labels),
                "is_known": member.is_known,
                "is_heard": member.is_heard,
                "persisted_index": member.persisted_index,
                "applied_index": member.applied_index if status.tells_applied else None,
                "lag_entries": member.lag_entries,
                "lag_bytes": member.lag_bytes,
                "last_ack_age_ms": member.last_ack_age_ms,
            }
            for member in status.members
        ],
    }


def _settings_json(settings: AckSettings) -> dict[str, Any]:
    return {"policy": asdict(settings) | {"rules": [str(rule) for rule in settings.rules or ()]}}


def _labels_text(labels: Any) -> str:
    return ",".join(f"{name}={value}" for name, value in labels)


def _parse_rule(text: str) -> tuple[str, str, int]:
    """Parse zone=dr:1 or zone:2."""
    selector, colon, number = text.rpartition(":")
    label, equals, value = split_pair(selector)
    number = plain(number)
    is_number = number.isascii() and number.isdigit() and len(number) < 4
    if not (colon and label and is_number and bool(equals) == bool(value)):
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a valid rule: expected a form like zone=dr:1 or zone:2"
        )
    return label, value, int(number)


def _parse_labels(text: str) -> list[tuple[str, str]]:
    """Parse zone=dr,rack=7, the format that `ack labels` prints and `serve --labels` accepts."""
    return [_parse_label(each) for each in split_list(text) or [text]]


def _parse_label(text: str) -> tuple[str, str]:
    name, _, value = split_pair(text)
    if not name or not value or not f"{name}{value}".isprintable():  # this excludes invalid UTF-8 as well
        raise argparse.ArgumentTypeError(f"{text!r} is not a valid label: expected a form like zone=dr")
    return name, value
