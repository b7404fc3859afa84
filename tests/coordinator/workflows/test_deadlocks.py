"""Which queued children can never get a slot."""

from __future__ import annotations

import pytest

from coordinator.storage import workflows
from coordinator.storage.kv import Item
from coordinator.storage.workflows import Queue, Run
from coordinator.workflows.deadlocks import find_deadlocked
from coordinator.workflows.index import Index


def index_of(text: str) -> Index:
    """Read workflows such as `b:f2<a?`: b is queued for the function f, which has 2 slots, and a awaits it.

    Each function has a service of its own.
    """
    items, holders = [], {}
    for word in text.split():
        head, _, parent = word.rstrip("?").partition("<")
        gid, _, queue = head.partition(":")
        owner = "" if word.endswith("?") else "worker"
        run = Run(owner, queue=queue, at_once=int(queue[1:] or 0), parent=parent, has_journal=True)
        items.append(Item(workflows.run_key(queue or "shop", gid), run.encode(), 1))
        if owner and queue:
            holders.setdefault(queue, []).append(gid)
    items += [
        Item(workflows.queue_key(name, name), Queue(tuple(gids)).encode(), 1)
        for name, gids in holders.items()
    ]
    index = Index(lambda: 0.0)
    index.load(items)
    return index


CASES = {
    "its own queue": ("a:f1 b:f1<a?", "b"),
    "a free slot": ("a:f2 b:f2<a?", ""),
    "a holder that will end": ("a:f2 b:f2 c:f2<a?", ""),
    "all holders wait": ("a:f2 b:f2 c:f2<a? d:f2<b?", "cd"),
    "through a grandchild": ("a:f1 b<a c:f1<b?", "c"),
    "two queues": ("a:f1 b:g1 c:g1<a? d:f1<b?", "cd"),
    "two queues of which one moves": ("a:f1 b:g1 c:g1<a? x d:f1<x?", ""),
    "behind a deadlock": ("a:f1 b:f1<a? x y:f1<x?", "by"),
    "not awaited": ("a:f1 b:f1?", ""),
    "its parent has ended": ("a:f1 b:f1<gone?", ""),
    "parents in a cycle": ("a<b b<a x:f1 c:f1<a?", ""),
}


@pytest.mark.parametrize("case", CASES)
def test_deadlocked_children(case: str) -> None:
    text, expected = CASES[case]
    assert find_deadlocked(index_of(text)) == set(expected)
