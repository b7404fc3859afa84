"""Reports on clusters that remove their dead voters (`--target-voters`)."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from typing import Final

from quorumlog_cli.doctor.facts import Facts
from quorumlog_cli.doctor.findings import Finding, Section

TARGET: Final = "quorumlog_target_voters"
LAST_REMOVAL: Final = "quorumlog_dead_member_removed_timestamp_seconds"

RECENT_S: Final = 3600
"""For how long a removal is mentioned."""


def diagnose_voters(facts: Facts, names: Mapping[int, str]) -> Iterator[Finding]:
    targets = {}
    for seen in facts.seen:
        if seen.status is None or not seen.metrics:
            continue
        name = names.get(seen.status.header.member_id, seen.endpoint)
        targets[name] = int(seen.metrics.get(TARGET, 0))
        ago_s = time.time() + (seen.clock_ahead_s or 0) - seen.metrics.get(LAST_REMOVAL, 0)
        if targets[name] and ago_s < RECENT_S:
            yield _finding(
                f"{name} removed a dead member {max(ago_s, 0) / 60:.0f} min ago, in favour of a new one",
                "Its log says which. Remove that member's address from the settings of clients. If it was "
                "only restarting, raise --dead-voter-timeout. If its machine must never return: quorumlog "
                "member remove NAME",
            )
    voters, target = sum(not member.is_learner for member in facts.members), max(targets.values(), default=0)
    if len(set(targets.values())) > 1:
        listed = ", ".join(f"{name} {value or 'none'}" for name, value in targets.items())
        yield _finding(
            f"members have different --target-voters: {listed}",
            "Give all members the same. The leader's applies.",
        )
    elif 0 < target < voters:
        yield _finding(
            f"there are {voters} voters, but --target-voters is {target}: one that stays down is removed",
            "Remove a member, or raise the setting. If a dead voter is not removed, the leader's log says "
            "why: the ack policy may need its labels.",
        )


def _finding(what: str, advice: str) -> Finding:
    return Finding("", what, advice, Section.DEAD_VOTERS, is_urgent=False)
