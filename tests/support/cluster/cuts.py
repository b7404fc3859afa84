"""Decides which members may answer in a cut network, and which ones did.

Answers of Raft need round trips. A member can answer a write or a linearizable read only if it is the
leader or can exchange messages with it, and the leader can exchange messages with a majority. A link that
works in one direction only does not help, because acknowledgements are lost. So the cut links determine
exactly which members can never answer a request that was sent after the cut.

An answer is wrong if its request was *sent after the cut took effect* and was answered before the cut
changed. An earlier request may have been committed before the cut, so its answer is right.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field

from kvstore.checking.history import Operation, Range

Link = tuple[int, int]
"""The sender and the receiver."""


def apart(groups: Sequence[Collection[int]]) -> set[Link]:
    """Return the links between the groups, in both directions."""
    return {
        (a, b) for mine in groups for others in groups if others is not mine for a in mine for b in others
    }


def one_way(senders: Collection[int], receivers: Collection[int]) -> set[Link]:
    """Return the links from `senders` to `receivers`."""
    return {(a, b) for a in senders for b in receivers if a != b}


def reached(node: int, nodes: Collection[int], links_cut: Collection[Link]) -> frozenset[int]:
    """Return the nodes that can exchange messages with `node`, including itself."""
    return frozenset(
        other for other in nodes if (node, other) not in links_cut and (other, node) not in links_cut
    )


def able(nodes: Collection[int], links_cut: Collection[Link]) -> frozenset[int]:
    """Return the nodes that may answer requests in such a network. No other node can."""
    majority = len(nodes) // 2 + 1
    around = {node: reached(node, nodes, links_cut) for node in nodes}
    return frozenset().union(*(seen for seen in around.values() if len(seen) >= majority))


@dataclass(slots=True)
class Cut:
    """A period in which the same links were cut."""

    links: frozenset[Link]
    begin_ns: int
    """All links were cut from this time on."""
    end_ns: int | None = None
    """All links stayed cut until this time."""


@dataclass(slots=True)
class Cuts:
    """The cuts of one run, in order."""

    nodes: tuple[int, ...]
    past: list[Cut] = field(default_factory=list)

    def begin(self, links: Collection[Link], now_ns: int) -> Cut:
        """Record a cut. Call this after it has taken effect."""
        self.end(now_ns)
        self.past.append(Cut(frozenset(links), now_ns))
        return self.past[-1]

    def end(self, now_ns: int) -> None:
        """Record the end of a cut. Call this before any link changes."""
        if self.past and self.past[-1].end_ns is None:
            self.past[-1].end_ns = now_ns


@dataclass(slots=True)
class Judgement:
    """The requests sent during cuts, to members that could not answer and to the others."""

    forbidden: list[Operation] = field(default_factory=list)
    """Answers of members that could not answer: stale reads, or writes acknowledged by a minority."""
    refused: int = 0
    """The number of requests to these members that got no answer."""
    answered: int = 0
    """The number of answers of the other members."""
    writes_answered: int = 0


def judge(operations: Iterable[Operation], cuts: Cuts, names: Sequence[str]) -> Judgement:
    """Compare the answers with the cuts. `names`: the names of the nodes by number.

    Serializable reads guarantee nothing, so they are ignored.
    """
    found = Judgement()
    numbers = {name: number for number, name in enumerate(names)}
    spans = [(cut, able(cuts.nodes, cut.links)) for cut in cuts.past]
    position = 0
    for operation in sorted(operations, key=lambda one: one.call_ns):
        if operation.node not in numbers or _is_serializable(operation):
            continue
        while position < len(spans) and (spans[position][0].end_ns or operation.call_ns) < operation.call_ns:
            position += 1
        if position == len(spans):
            break
        cut, may = spans[position]
        if operation.call_ns < cut.begin_ns:
            continue
        is_within = operation.outcome == "ok" and (operation.return_ns or 0) <= (
            cut.end_ns or operation.return_ns or 0
        )
        if numbers[operation.node] in may:
            found.answered += is_within
            found.writes_answered += is_within and not isinstance(operation.request, Range)
        elif is_within:
            found.forbidden.append(operation)
        else:
            found.refused += 1
    return found


def _is_serializable(operation: Operation) -> bool:
    return isinstance(operation.request, Range) and operation.request.serializable
