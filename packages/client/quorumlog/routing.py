"""Chooses the node of the coordinator that gets a request, and notices when that node has stalled.

A late response proves nothing: the node may be waiting for a participant, an election or the ack policy. So
while a response is late, the node gets health checks, which it passes if it is up to date with a majority. If
it passes none in time, the other nodes are checked too. The request moves only when one of them has passed a
check that began later. If all are slow, or none has a majority, it stays where it is.

Each IP address of a host name counts as a node.

A client keeps to the node that answered last. Which nodes have failed is shared by all clients in the process
that have the same URLs, so a new client does not have to find out again.

Checks run in daemon threads, so they work with and without an event loop, and never delay a response. There
are no locks, which a fork could leave held. A race between threads costs one more check or attempt.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from math import inf
from threading import Thread
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from .names import FRESH_S, STALE_S_MAX, host_named

CHECK_INTERVAL_S: Final = 0.5
"""The delay between two checks of a node, however many requests are waiting."""
SUSPECT_AFTER_S: Final = 0.5
"""How long a node has to pass a check before the others are checked."""
CHECK_TIMEOUT_S: Final = 5.0
"""A check waits through an election, and so passes as soon as there is a leader."""
RECHECK_AFTER_S: Final = 5.0
"""How often a failed node is checked while clients would prefer it."""
NODES_MAX: Final = 1_024
"""How many nodes a process remembers. The addresses behind a name may keep changing."""


class Node(NamedTuple):
    url: str
    address: str = ""
    """One of the IP addresses of the URL's host name; "" if it has no name, or that is not resolved yet."""


@dataclass(slots=True)
class _Health:
    """What the process knows about a node. The times are those of `time.monotonic`."""

    failed_s: float = -inf
    """When a request or a check last failed, unless the node has worked since."""
    passed_s: float = -inf
    """When the last check that it has passed began."""
    unconfirmed_s: float = inf
    """When the first check after that one began."""
    next_check_s: float = -inf

    @property
    def is_suspect(self) -> bool:
        return time.monotonic() >= self.unconfirmed_s + SUSPECT_AFTER_S


@lru_cache(maxsize=NODES_MAX)
def _health_of(urls: frozenset[str], node: Node) -> _Health:
    return _Health()


class Router:
    """The order in which one client tries the nodes."""

    def __init__(self, urls: Sequence[str], is_ready: Callable[[Node], bool]) -> None:
        """`is_ready` performs a health check. It blocks for at most CHECK_TIMEOUT_S."""
        self._hosts = {url: host_named(str(urlsplit(url).hostname)) for url in urls}
        self._urls = frozenset(urls)
        self._is_ready = is_ready
        self._preferred = Node(urls[0])
        self._has_names = any(host.is_name for host in self._hosts.values())

    def first(self) -> Node:
        """Return the first of `nodes`. Every request asks for it, and it seldom needs the whole list."""
        return self.nodes()[0] if self._has_names or self.has_failed(self._preferred) else self._preferred

    def nodes(self) -> list[Node]:
        """Return all nodes: the preferred one first, and failed ones last, in the order of their failures."""
        nodes: list[Node] = []
        for url, host in self._hosts.items():
            host.refresh(STALE_S_MAX / 2)  # so that a failover need not wait for a slow name server
            nodes += [Node(url, address) for address in host.addresses if host.is_name] or [Node(url)]
        if len(nodes) > 1:
            nodes.sort(key=self._preferred.__ne__)
            if -inf < self._health(nodes[0]).failed_s <= time.monotonic() - RECHECK_AFTER_S:
                self._check(nodes[0])
            nodes.sort(key=lambda node: self._health(node).failed_s)
        return nodes

    def prefer(self, node: Node) -> None:
        self._preferred = node

    def has_failed(self, node: Node) -> bool:
        return self._health(node).failed_s > -inf

    def note_failure(self, node: Node) -> None:
        self._health(node).failed_s = time.monotonic()

    def note_success(self, node: Node, took_s: float) -> None:
        """Clear a failure that came before the request. A long poll may succeed after its node is cut off."""
        health = self._health(node)
        if -inf < health.failed_s <= time.monotonic() - took_s:
            health.failed_s, health.unconfirmed_s = -inf, inf

    def should_leave(self, node: Node) -> bool:
        """Return whether to abandon a late request to `node`. If so, a working node becomes the preferred
        one. Call this repeatedly: it begins the checks, and does not wait for them."""
        self._hosts[node.url].refresh(FRESH_S)  # the name may lead to other nodes by now
        others = [other for other in self.nodes() if other != node]
        if not others:
            return False
        own = self._check(node)
        for other in others if own.is_suspect else ():
            health = self._check(other)
            if health.passed_s > max(own.unconfirmed_s, health.failed_s) and not health.is_suspect:
                self.prefer(other)
                return True
        return False

    def _health(self, node: Node) -> _Health:
        return _health_of(self._urls, node)

    def _check(self, node: Node) -> _Health:
        """Begin a check of a node, if one is due. Return what is known so far."""
        health, began_s = self._health(node), time.monotonic()

        def check() -> None:
            if self._is_ready(node):
                health.failed_s, health.passed_s, health.unconfirmed_s = -inf, began_s, inf
            else:
                health.failed_s = time.monotonic()
            health.next_check_s = time.monotonic() + CHECK_INTERVAL_S

        if began_s >= health.next_check_s:
            health.next_check_s = began_s + CHECK_TIMEOUT_S + CHECK_INTERVAL_S
            health.unconfirmed_s = min(health.unconfirmed_s, began_s)
            with suppress(RuntimeError):  # no thread can be started; requests still have their timeouts
                Thread(target=check, name="quorumlog health check", daemon=True).start()
        return health
