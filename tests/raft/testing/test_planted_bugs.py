"""The simulators find each planted bug, and the page on planted bugs says so.

The limits below leave room for unrelated changes that alter a seed's run. They come from these measurements.

With core nodes, seeds 0:300 at 6000 steps: in how many seeds the bug was found, and the median and maximum
number of seeds until then, counted from each seed of the first half. Direct: with every invariant. Indirect:
without those that check for the bug directly, since nobody has written one for the next unknown bug.

    bug                           direct: found, median, max     indirect: found, median, max
    commit-old-term-by-count      151 of 300      2       9       20 of 300     11      74
    vote-not-durable              300 of 300      1       1       16 of 300      9      26
    truncate-on-any-append         89 of 300      3      15      (the same)
    reply-before-sync             300 of 300      1       1      188 of 300      1       8
    stale-read                     16 of 300     15      57      (the same)
    older-snapshot-rolls-back     114 of 300      2      13       94 of 300      2      13
    snapshot-keeps-conflict        11 of 300     17      48       11 of 300     17      48
    snapshot-drops-acknowledged    40 of 300      5      24        5 of 300     34      78
    compacts-what-is-applied      146 of 300      2       6       13 of 300     20      69
    mark-before-state             167 of 300      2       7        1 of 300
    repeats-what-was-skipped        8 of 300     17      77      (the same)
    snapshot-of-newest            153 of 300      2       6      128 of 300      2       7
    changes-one-server-at-once    153 of 300      2       5       16 of 300     12      44
    counts-learners               134 of 300      2       6       52 of 300      4      13
    loses-joint-at-restart         82 of 300      3      16       53 of 300      5      26
    keeps-replaced-configuration   75 of 300      3      17       24 of 300      9      42
    removed-leader-counts-itself   90 of 300      2       8       13 of 300     14      39

Half of the seeds change no member. Indirectly, changes-one-server-at-once shows by entries that no majority
of the last committed configuration has. Leaders that contradict each other because of it are rarer: 1 seed in
600.

The other members give back what compacts-what-is-applied and mark-before-state lose. It shows only where all
have lost it, so these have no limit.

Seeds until the first finding, and until the fifth:

    counts-votes-twice              4    42     reads-before-own-commit          15    47
    forgets-vote-on-step-down       2     6     window-stays-full                 2    10
    compares-length-only           18    47     heartbeat-tells-raw-commit        5    14
  under conditions of their own:
    reads-by-old-replies            1    17     leads-without-quorum              8, two in 9
    ignores-lower-terms             3, three in 32     any-request-puts-election-off  8, two in 9

Members that lost durable data, under conditions of their own, seeds 0:25, as in the first table:

    votes-while-recovering         23 of 25       1       2        3 of 25      3       5
    counts-the-recovering          16 of 25       1       2       (the same)
    keeps-the-old-match             2 of 25       8      13       (the same; by its liveness)
    forgets-that-it-is-recovering  23 of 25       1       2       23 of 25      1       2

Ack policies, each under conditions of its own, seeds until the first finding, and until the third:

    gate-forgets-control-entries    2     4     policy-counts-the-recovering    1     7
    degrades-before-the-commit      4    14     leader-is-its-own-replica       2     8
    believes-an-old-leader          4    11     counts-who-goes                 1, one in 15

No client sees what these do: the policy asks for more than consensus, and that is missing.

With real nodes, in how many of the seeds 0:40 at 2000 steps:

    replies-before-write        40      reads-before-applied        10
    repeats-the-unanswered      39      compacts-what-is-applied     2
    writes-the-last-of-many     15      mark-before-state           13
    repeats-what-was-skipped     8 (under conditions of its own; without them 2 in 140)
"""

from __future__ import annotations

import importlib
import inspect
import pkgutil
import re
from pathlib import Path
from typing import NamedTuple

import pytest

from raft.testing import planted_bugs
from raft.testing.checkers.invariants import INVARIANTS
from raft.testing.checkers.linearizability import RULES
from raft.testing.planted_bugs.catalog import CORE_BUGS, RUNTIME_BUGS, CoreBug, RuntimeBug
from raft.testing.planted_bugs.elections_and_reads import somebody_stays_deaf
from raft.testing.runs.case import Case
from raft.testing.runtime_simulator import RuntimeSimulation
from raft.testing.simulator import STEPS, Result, Simulation

SEEDS_MAX = {
    "commit-old-term-by-count": 40,
    "vote-not-durable": 20,
    "truncate-on-any-append": 60,
    "reply-before-sync": 20,
    "stale-read": 150,
    "older-snapshot-rolls-back": 40,
    "snapshot-keeps-conflict": 250,
    "snapshot-drops-acknowledged": 80,
    "compacts-what-is-applied": 30,
    "mark-before-state": 30,
    "repeats-what-was-skipped": 150,
    "snapshot-of-newest": 30,
    "changes-one-server-at-once": 40,
    "counts-learners": 40,
    "loses-joint-at-restart": 80,
    "keeps-replaced-configuration": 60,
    "removed-leader-counts-itself": 60,
    "counts-votes-twice": 80,
    "forgets-vote-on-step-down": 20,
    "compares-length-only": 80,
    "heartbeat-tells-raw-commit": 40,
    "reads-before-own-commit": 80,
    "reads-by-old-replies": 40,
    "window-stays-full": 30,
    "ignores-lower-terms": 40,
    "leads-without-quorum": 30,
    "any-request-puts-election-off": 30,
    "votes-by-priority": 30,
    "votes-while-recovering": 10,
    "counts-the-recovering": 10,
    "keeps-the-old-match": 60,
    "forgets-that-it-is-recovering": 10,
    "gate-forgets-control-entries": 20,
    "gate-above-the-majority": 30,
    "degrades-before-the-commit": 30,
    "counts-who-goes": 300,
    "policy-counts-the-recovering": 20,
    "leader-is-its-own-replica": 20,
    "believes-an-old-leader": 30,
}
INDIRECT_SEEDS_MAX = {
    "commit-old-term-by-count": 150,
    "vote-not-durable": 150,
    "reply-before-sync": 40,
    "older-snapshot-rolls-back": 40,
    "snapshot-keeps-conflict": 250,
    "snapshot-drops-acknowledged": 250,
    "snapshot-of-newest": 30,
    "changes-one-server-at-once": 150,
    "counts-learners": 80,
    "loses-joint-at-restart": 120,
    "keeps-replaced-configuration": 80,
    "removed-leader-counts-itself": 200,
    "votes-while-recovering": 200,
    "forgets-that-it-is-recovering": 10,
}
FOUND_DIRECTLY_ONLY = {
    "compacts-what-is-applied",
    "mark-before-state",
    "counts-votes-twice",
    "forgets-vote-on-step-down",
    "degrades-before-the-commit",
    "counts-who-goes",
    "policy-counts-the-recovering",
    "leader-is-its-own-replica",
    "believes-an-old-leader",
}
"""No limit can be set for finding these by their consequences: it happens never, or in very few seeds."""

RUNTIME_SEEDS_MAX = {
    "replies-before-write": 5,
    "repeats-what-was-skipped": 30,
    "repeats-the-unanswered": 10,
    "sheds-what-is-in-flight": 30,
    "reads-before-applied": 30,
    "compacts-what-is-applied": 50,
    "mark-before-state": 30,
    "writes-the-last-of-many": 20,
    "leads-with-a-hung-disk": 10,
    "believes-its-disk": 5,
    "founds-by-majority": 60,
    "founds-anew": 20,
    "takes-any-history": 80,
    "lifted-by-what-is-appended": 60,
    "policy-for-those-who-ask": 20,
    "degrades-alone": 60,
}

RUNTIME_CORE_SEEDS_MAX = {"vote-not-durable": 5, "heartbeat-tells-raw-commit": 40}
"""Bugs of the core that the tests also look for in real nodes."""

RUNTIME_STEPS = 2000

BROKEN = {f"no_exception.{error}" for error in ("AttributeError", "NameError", "TypeError")}
"""The planted code no longer fits the code around it, so the bug itself was not found."""

STEPS_OF_LASTING_FAULTS = 1000
"""For runs whose only faults last through the liveness phase."""


def hunt(name: str, seeds_max: int, *, indirect: bool = False, runtime: bool = False) -> Result:
    """Return the first finding within `seeds_max` seeds, and fail if there is none. Without the bug the same
    run must pass: otherwise something else was found."""
    bug = RUNTIME_BUGS[name] if runtime and name in RUNTIME_BUGS else CORE_BUGS[name]
    steps = STEPS_OF_LASTING_FAULTS if bug.conditions is somebody_stays_deaf else STEPS
    steps = RUNTIME_STEPS if runtime else steps
    for seed in range(seeds_max):
        case = Case(seed, steps=steps, bug=name, indirect=indirect, runtime=runtime)
        result = case.run()
        if result.violation:
            assert result.violation not in BROKEN, result.detail
            assert not indirect or result.violation not in bug.direct
            make = RuntimeSimulation if runtime else Simulation
            ignored = bug.direct if indirect else frozenset[str]()
            clean = make(seed, steps=steps, ignored=ignored, profile=case.simulation().profile)
            assert clean.run().violation == ""
            return result
    pytest.fail(f"{name} was not found in {seeds_max} seeds")


@pytest.mark.slow
@pytest.mark.parametrize("name", CORE_BUGS)
def test_a_bug_is_found(name: str) -> None:
    hunt(name, SEEDS_MAX[name])


@pytest.mark.slow
@pytest.mark.parametrize("name", INDIRECT_SEEDS_MAX)
def test_a_bug_is_found_by_its_consequences(name: str) -> None:
    hunt(name, INDIRECT_SEEDS_MAX[name], indirect=True)


@pytest.mark.slow
@pytest.mark.parametrize("name", [*RUNTIME_BUGS, *RUNTIME_CORE_SEEDS_MAX])
def test_a_bug_is_found_in_real_nodes(name: str) -> None:
    hunt(name, (RUNTIME_SEEDS_MAX | RUNTIME_CORE_SEEDS_MAX)[name], runtime=True)


@pytest.mark.slow
def test_replies_before_the_write_are_found_by_their_consequences() -> None:
    hunt("replies-before-write", 60, indirect=True, runtime=True)


@pytest.mark.slow
def test_a_stale_read_is_found_by_the_answers_to_clients() -> None:
    assert hunt("stale-read", SEEDS_MAX["stale-read"]).violation == "reads_are_linearizable"


def test_a_planted_bug_replaces_only_methods_that_exist() -> None:
    """After a method is renamed, the bug that replaces it would otherwise do nothing."""
    found = 0
    for module in pkgutil.iter_modules(planted_bugs.__path__, f"{planted_bugs.__name__}."):
        for cls in vars(importlib.import_module(module.name)).values():
            if not inspect.isclass(cls) or cls.__module__ != module.name or cls.__base__ is object:
                continue
            for name in [name for name, value in vars(cls).items() if inspect.isfunction(value)]:
                assert hasattr(cls.__base__, name), f"{cls.__qualname__}.{name} replaces nothing"
                found += 1
    assert found > 60


def test_every_invariant_that_a_bug_ignores_exists() -> None:
    known = {invariant.__name__ for invariant in INVARIANTS} | set(RULES)
    assert all(bug.direct <= known for bug in CORE_BUGS.values())
    direct = {name for name, bug in CORE_BUGS.items() if bug.direct}
    assert direct == set(INDIRECT_SEEDS_MAX) | FOUND_DIRECTLY_ONLY


# The page

PAGE = (Path(__file__).parents[3] / "docs" / "internals" / "planted-bugs.md").read_text(encoding="utf-8")
CORE, RUNTIME = (
    PAGE.split(f"\n## {title}")[1].split("\n## ")[0] for title in ("With core nodes", "In real nodes")
)

OTHERS = {"acknowledged_as_said", "liveness", "written_as_asked"}
"""Findings that are neither an invariant nor a rule for answers."""


class Row(NamedTuple):
    traps: str
    within: str
    indirect: str
    found_by: str


def rows(text: str) -> dict[str, Row]:
    cells = [line.strip("| ").split(" | ") for line in text.splitlines() if line.startswith("| ")][1:]
    return {
        found[0]: Row(found[1], found[2], found[3] if len(found) > 4 else "-", found[-1]) for found in cells
    }


def expected(bug: CoreBug | RuntimeBug, seeds_max: int, indirect: int | None) -> tuple[str, str, str]:
    return (
        ", ".join(map(str, bug.traps)) or "-",
        f"{seeds_max} \\*" if bug.conditions else f"{seeds_max}",
        f"{indirect or '-'}",
    )


def test_the_page_has_the_limits_of_bugs_in_core_nodes() -> None:
    told = {name: row[:3] for name, row in rows(CORE).items()}
    assert told == {
        name: expected(bug, SEEDS_MAX[name], INDIRECT_SEEDS_MAX.get(name)) for name, bug in CORE_BUGS.items()
    }


def test_the_page_has_the_limits_of_bugs_in_real_nodes() -> None:
    told = {name: row[:3] for name, row in rows(RUNTIME).items()}
    own = {name: expected(bug, RUNTIME_SEEDS_MAX[name], None) for name, bug in RUNTIME_BUGS.items()}
    in_core = {
        name: expected(CORE_BUGS[name], seeds_max, None) for name, seeds_max in RUNTIME_CORE_SEEDS_MAX.items()
    }
    assert told == own | in_core


def test_the_page_names_what_finds_each_bug() -> None:
    known = {invariant.__name__ for invariant in INVARIANTS} | set(RULES) | OTHERS
    for row in (*rows(CORE).values(), *rows(RUNTIME).values()):
        named = re.findall(r"`(\w+)`", row.found_by)
        assert named and set(named) <= known, row


def test_at_least_fifteen_known_traps_are_planted() -> None:
    bugs = [*CORE_BUGS.values(), *RUNTIME_BUGS.values()]
    assert len({trap for bug in bugs for trap in bug.traps}) >= 15
