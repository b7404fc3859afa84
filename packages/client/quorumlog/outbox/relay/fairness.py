"""The queue in which due messages wait for a delivery slot, so that no destination can starve another.

Messages are grouped in a tree: by host or broker, then by endpoint, then by URL. An endpoint is a URL without
its query and ids, such as `/orders/*/ship`. Retries count as a separate endpoint, so that failing messages do
not delay new ones. Each level is served round robin.

A branch of the tree may grow only while it uses less capacity than its parent has free (a dynamic threshold,
as in the shared buffers of network switches). A hung destination thus takes at most half of the capacity, and
leaves the rest to its siblings. This rule limits both the deliveries in flight and the messages in memory.

A slot is divided into *shares*. An HTTP call costs a whole slot. A Kafka record or a message for a consumer's
function may cost only some shares, depending on its size and on how long the function takes.
"""

import re
from collections import OrderedDict, deque
from collections.abc import Callable
from itertools import accumulate, pairwise
from typing import Final, NamedTuple

from ..destinations import BROKERS, PAYLOAD_BYTES_MAX

DELIVERIES_MAX: Final = (256, 64, 32, 8)
"""Concurrent deliveries of one relay: in total, and per host, endpoint and URL. Each may hold a file
descriptor, and a process often has only 1,024."""
SLOT: Final = 64
"""Shares per slot. Each covers SHARE_BYTES of payload, so a slot fits the largest message."""
SHARE_BYTES: Final = PAYLOAD_BYTES_MAX // SLOT
URL_SHARES: Final = DELIVERIES_MAX[-1] * SLOT
"""The maximum shares that one URL may hold."""
WAITING_PER_DELIVERY: Final = 128
"""The number of messages that may wait in memory per delivery. The rest wait in the table."""
ENDPOINTS_MAX: Final = 16
"""With more endpoints than this on a host, the last segment of a path is probably also an id."""

_ID: Final = re.compile(r"(?<![^/])[^/\d]*\d[^/]*")

type Route = tuple[str, ...]
"""The path from the root of the tree to a branch."""


class Candidate(NamedTuple):
    """A message that was due and the oldest of its key when the relay read it."""

    number: int
    due_unix_ms: int
    url: str
    is_retry: bool
    cost: int = SLOT
    """The shares of a slot that its delivery takes."""
    is_interrupted: bool = False
    """Whether a consumer's lease on it has expired without a result."""
    failures: int = 0
    """How often it has failed, for `outages.py`. It is 0 if the message must not be held back."""


class _Branch:
    """A host, endpoint or URL. It exists only while it has messages. Only URLs hold candidates."""

    __slots__ = ("candidates", "children", "has_overflowed", "running", "waiting")

    def __init__(self) -> None:
        self.children: OrderedDict[str, _Branch] = OrderedDict()
        self.candidates: deque[Candidate] | None = None
        self.waiting = 0
        self.running = 0
        """The shares of slots that its deliveries hold."""
        self.has_overflowed = False


class FairQueue:
    """A fair queue of candidates. A candidate occupies its shares from `take` until `release`."""

    def __init__(self, min_cost: Callable[[str], int] = lambda url: 1) -> None:
        """Create a queue. `min_cost` gives a URL's minimum cost, applied when a candidate is taken."""
        self._min_cost = min_cost
        self._root = _Branch()
        self._routes: dict[int, Route] = {}
        self._held: dict[int, int] = {}
        self.starved: set[Route] = set()
        """Branches that once overflowed and are now empty, so the table must be rescanned for their rows."""

    def __contains__(self, number: int) -> bool:
        return number in self._routes

    def put(self, candidate: Candidate) -> None:
        """Add a candidate, unless it is already queued or its destination is full."""
        if candidate.number in self._routes:
            return
        route = self._route(candidate)
        parent = self._root
        for depth, name in enumerate(route, 1):
            branch = parent.children.get(name)
            if _capacity(depth, branch.waiting if branch else 0, parent.waiting, WAITING_PER_DELIVERY) <= 0:
                full, depth = (branch, depth) if branch and branch.waiting else (parent, depth - 1)
                full.has_overflowed = True
                self.starved.discard(route[:depth])
                return
            if branch is None:
                break
            parent = branch
        self._routes[candidate.number] = route
        branch = self._root
        branch.waiting += 1
        for name in route:
            if name not in branch.children:
                branch.children[name] = _Branch()
            branch = branch.children[name]
            branch.waiting += 1
        branch.candidates = branch.candidates or deque()
        branch.candidates.append(candidate)

    def take(self) -> list[Candidate]:
        """Dequeue the candidates that fit in the free slots."""
        taken = list(iter(lambda: self._take(self._root, ()), None))
        self._held |= {candidate.number: candidate.cost for candidate in taken}
        return taken

    def capacity(self, number: int) -> int:
        """Return how many more shares a taken candidate's destination may hold."""
        levels = enumerate(pairwise(self._branches(number)), 1)
        return min(
            _capacity(depth, branch.running, parent.running, SLOT) for depth, (parent, branch) in levels
        )

    def charge(self, number: int, cost: int) -> None:
        """Charge a taken candidate additional shares for its successors."""
        self._held[number] += cost
        for branch in self._branches(number):
            branch.running += cost

    def release(self, number: int) -> None:
        branch, held = self._root, self._held.pop(number)
        branch.running -= held
        for name in self._routes.pop(number):
            parent, branch = branch, branch.children[name]
            branch.running -= held
            if not branch.running and not branch.waiting:
                del parent.children[name]

    def _branches(self, number: int) -> list[_Branch]:
        route = self._routes[number]
        return list(accumulate(route, lambda parent, name: parent.children[name], initial=self._root))

    def _take(self, branch: _Branch, route: Route) -> Candidate | None:
        if branch.candidates:
            head = branch.candidates.popleft()
            taken: Candidate | None = head._replace(cost=max(head.cost, self._min_cost(head.url)))
        else:
            taken = self._take_from_child(branch, route)
        if taken is not None:
            branch.waiting -= 1
            branch.running += taken.cost
            if branch.has_overflowed and not branch.waiting:
                branch.has_overflowed = False
                self.starved.add(route)
        return taken

    def _take_from_child(self, parent: _Branch, route: Route) -> Candidate | None:
        depth = len(route) + 1
        if _capacity(depth, 0, parent.running, SLOT) <= 0:
            return None
        for name, branch in parent.children.items():
            may_run = branch.waiting and _capacity(depth, branch.running, parent.running, SLOT) > 0
            if may_run and (taken := self._take(branch, (*route, name))):
                parent.children.move_to_end(name)
                return taken
        return None

    def _route(self, candidate: Candidate) -> Route:
        """Return the candidate's host, endpoint and URL."""
        scheme, _, path = candidate.url.partition("://")
        host = scheme
        if scheme not in BROKERS:
            host, _, path = path.partition("?")[0].partition("/")
        endpoint = ("retry /" if candidate.is_retry else "first /") + _ID.sub("*", path)
        endpoints = self._root.children[host].children if host in self._root.children else {}
        if len(endpoints) >= ENDPOINTS_MAX and endpoint not in endpoints:
            endpoint = endpoint.rstrip("/").rpartition("/")[0] + "/*"
        return host, endpoint, candidate.url


def _capacity(depth: int, held: int, held_by_parent: int, scale: int) -> int:
    return min(DELIVERIES_MAX[depth] * scale, DELIVERIES_MAX[depth - 1] * scale - held_by_parent) - held
