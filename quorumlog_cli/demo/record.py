"""The data that a demo records. A report needs only these plain values, so tests can construct them.

Times are seconds since the clients started.
"""

import statistics
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final, Literal, NamedTuple, get_args

from kvstore.checking.history import History
from quorumlog_cli.cluster.record import PROGRAM

Kind = Literal["write", "read", "stale read"]
KINDS: Final[tuple[Kind, ...]] = get_args(Kind)

Outcome = Literal["acknowledged", "degraded", "unmet", "refused", "unknown", "unreached"]
OUTCOMES: Final[tuple[Outcome, ...]] = get_args(Outcome)
"""acknowledged: the call succeeded. degraded: the write succeeded, but its response says that it did not meet
the ack policy. unmet: the write is committed, but returned an error because it did not meet the policy.
refused: it had no effect. unknown: the write may have been applied. unreached: nothing was listening."""

Role = Literal["leader", "follower", "no leader", "silent"]


class CallRecord(NamedTuple):
    """One call of a client, and its outcome."""

    node: str
    kind: Kind
    begin_s: float
    end_s: float
    outcome: Outcome
    message: str = ""
    """The server's message, if the answer was an error."""


class RoleSample(NamedTuple):
    """The role and term that a node reported at one poll."""

    at_s: float
    node: str
    role: Role
    term: int = 0


class Moment(NamedTuple):
    """An event on the timeline, at which the scenario acted on the cluster."""

    at_s: float
    text: str
    is_fault: bool
    """False for a repair, or for an ordinary step of the scenario."""


class Cut(NamedTuple):
    """A network partition: a period in which the groups of nodes in `sides` could not reach each other."""

    begin_s: float
    end_s: float
    sides: tuple[tuple[str, ...], ...]


class Absence(NamedTuple):
    """A period in which a node's process was down."""

    begin_s: float
    end_s: float
    node: str


class Span(NamedTuple):
    """A labelled period."""

    begin_s: float
    end_s: float
    text: str


class Figure(NamedTuple):
    """A headline number, shown as a tile at the top of the report."""

    value: str
    text: str


class Claim(NamedTuple):
    """A guarantee in plain words, with what was observed."""

    text: str
    holds: bool


class Table(NamedTuple):
    head: tuple[str, ...]
    rows: tuple[tuple[str, ...], ...]


@dataclass(frozen=True, slots=True)
class Section:
    """A part of the report below the picture."""

    title: str
    paragraphs: tuple[str, ...] = ()
    points: tuple[tuple[str, str], ...] = ()
    """Terms, each with its explanation."""
    table: Table | None = None


MANUAL_PORTS: Final = {"partition": 12_379, "failover": 12_479, "semisync": 12_579}


def manual_steps_section(demo: str, *rows: tuple[str, str]) -> Section:
    """Return a section with the commands that reproduce the demo by hand. They use a separate directory and
    separate ports, since the reader may already have a cluster."""
    export = f"export QUORUMLOG_CLUSTER_DIR=build/by-hand-{demo} QUORUMLOG_CLUSTER_PORT={MANUAL_PORTS[demo]}"
    return Section(
        "Try it yourself",
        table=Table(
            ("command", "what it does"),
            (
                (export, "gives this terminal's cluster its own directory and ports"),
                *rows,
                (f"{PROGRAM} wipe", "stops all nodes, and deletes their data"),
                (
                    "unset QUORUMLOG_CLUSTER_DIR QUORUMLOG_CLUSTER_PORT",
                    "switches back to your default cluster",
                ),
            ),
        ),
    )


class Leadership(NamedTuple):
    """A period in which a node considered itself the leader of a term."""

    term: int
    node: str
    begin_s: float
    end_s: float


type Column = tuple[str, Kind, Outcome]
"""The heading of a column, and what is counted in it."""
COLUMNS: Final[tuple[Column, ...]] = (
    ("writes: ok", "write", "acknowledged"),
    ("refused", "write", "refused"),
    ("unknown", "write", "unknown"),
    ("reads: ok", "read", "acknowledged"),
)


@dataclass(slots=True)
class Recording:
    """One run of a demonstration."""

    name: str
    title: str
    nodes: tuple[str, ...]
    answers: list[CallRecord] = field(default_factory=list)
    samples: list[RoleSample] = field(default_factory=list)
    moments: list[Moment] = field(default_factory=list)
    cuts: list[Cut] = field(default_factory=list)
    absences: list[Absence] = field(default_factory=list)
    spans: list[Span] = field(default_factory=list)
    policy: list[Span] = field(default_factory=list)
    """The states of the ack policy, in chronological order."""
    columns: tuple[Column, ...] = COLUMNS
    """The columns of the live table."""
    headline: str = ""
    passed: bool = False
    """Whether the history is correct, and all nodes have the same data."""
    figures: list[Figure] = field(default_factory=list)
    sections: list[Section] = field(default_factory=list)
    conditions: str = ""
    history: History = field(default_factory=History)
    """The history for the checkers: every call with its request and its answer."""
    end_s: float = 0.0

    def explain(self, points: tuple[tuple[str, str], ...], commands: Sequence[tuple[str, str]]) -> None:
        """Add the first and the last section: what the demo shows, and how to repeat it by hand."""
        self.sections = [
            Section("What this shows", points=points),
            *self.sections,
            manual_steps_section(self.name, *commands),
        ]


class ErrorGroup(NamedTuple):
    """An error returned to the clients of these nodes, with its count."""

    nodes: tuple[str, ...]
    kind: Kind
    outcome: Outcome
    message: str
    times: int
    median_s: float
    longest_s: float
    """The longest wait for this response."""


def count(
    answers: Iterable[CallRecord],
    outcome: Outcome,
    *,
    kinds: Collection[Kind] = KINDS,
    nodes: Collection[str] | None = None,
    begun: tuple[float, float] = (0.0, float("inf")),
) -> int:
    """Return the number of calls with this outcome that started in the period `begun`."""
    return sum(
        answer.outcome == outcome
        and answer.kind in kinds
        and (nodes is None or answer.node in nodes)
        and begun[0] <= answer.begin_s < begun[1]
        for answer in answers
    )


def group_errors(answers: Iterable[CallRecord]) -> list[ErrorGroup]:
    """Group the clients' errors. Within each kind and outcome, the most frequent comes first."""
    groups: dict[tuple[Kind, Outcome, str], list[CallRecord]] = defaultdict(list)
    for answer in answers:
        if answer.outcome not in ("acknowledged", "degraded"):
            groups[answer.kind, answer.outcome, answer.message].append(answer)
    errors = []
    for (kind, outcome, message), group in groups.items():
        waits_s = [answer.end_s - answer.begin_s for answer in group]
        nodes = tuple(sorted({answer.node for answer in group}))
        median_s = statistics.median(waits_s)
        errors.append(ErrorGroup(nodes, kind, outcome, message, len(group), median_s, max(waits_s)))
    return sorted(errors, key=lambda row: (KINDS.index(row.kind), OUTCOMES.index(row.outcome), -row.times))


def format_duration(seconds: float) -> str:
    """Format a duration. Short durations are shown in milliseconds, never as 0.0 s."""
    return f"{seconds * 1000:.0f} ms" if seconds < 0.1 else f"{seconds:.1f} s"


def leaderships(samples: Sequence[RoleSample]) -> list[Leadership]:
    """Return the leadership periods that the nodes themselves reported, which may overlap. A period ends when
    its node first reports another role."""
    periods: list[Leadership] = []
    by_node: dict[str, list[RoleSample]] = defaultdict(list)
    for sample in samples:
        by_node[sample.node].append(sample)
    for node, node_samples in by_node.items():
        current: Leadership | None = None
        for sample in sorted(node_samples):
            leads = sample.role == "leader"
            if current is not None and not (leads and sample.term == current.term):
                periods.append(current._replace(end_s=sample.at_s))
                current = None
            if leads and current is None:
                current = Leadership(sample.term, node, sample.at_s, sample.at_s)
            elif current is not None:
                current = current._replace(end_s=sample.at_s)
        if current is not None:
            periods.append(current)
    return sorted(periods)


def longest_gap(times_s: Sequence[float], begin_s: float, end_s: float) -> tuple[float, float]:
    """Return the start and end of the longest gap between `times_s` in this period."""
    inner = sorted(time_s for time_s in times_s if begin_s < time_s < end_s)
    return max(pairwise([begin_s, *inner, end_s]), key=lambda pair: pair[1] - pair[0])


def acknowledged_s(
    answers: Iterable[CallRecord], nodes: Collection[str], *, begun_s: float = 0.0
) -> list[float]:
    """Return the times at which these nodes acknowledged writes that started at or after `begun_s`."""
    return sorted(
        answer.end_s
        for answer in answers
        if answer.outcome == "acknowledged"
        and answer.kind == "write"
        and answer.node in nodes
        and answer.begin_s >= begun_s
    )
