"""Which workflows can never get their slot or their lock."""

import pytest

from coordinator.storage import workflows
from coordinator.storage.kv import Item
from coordinator.storage.workflows import Queue
from coordinator.workflows.index import Index
from coordinator.workflows.watchdog import find_deadlocked
from quorumlog._protocol.state import Run


def index_of(text: str) -> Index:
    """Read workflows such as `b:f2<a?`: b is queued for the function f, which has 2 slots, and a awaits it.

    Each function has a service of its own. `b=xy` has asked for the keys x and y, after those to its left.
    """
    items, holders = [], {}
    for revision, word in enumerate(text.split(), 1):
        head, _, parent = word.rstrip("?").partition("<")
        head, _, keys = head.partition("=")
        gid, _, queue = head.partition(":")
        owner = "" if word.endswith("?") else "worker"
        run = Run(owner, queue=queue, at_once=int(queue[1:] or 0), parent=parent, has_journal=True)
        run = run._replace(locks=tuple(keys), lock_wait="01" if keys else "")
        items += [Item(workflows.ticket_key(queue or "shop", key, gid), b"", revision) for key in keys]
        items.append(Item(workflows.run_key(queue or "shop", gid), workflows.encode_run(run), 1))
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
    "locks alone": ("a=xy b=yz c=zx", ""),
    "its parent's key": ("a=x b=x<a", "b"),
    "its grandparent's key": ("a=x b<a c=x<b", "c"),
    "behind a circle of locks": ("a=x b=x<a c=x", "b"),
    "the key of a workflow that will end": ("a=x o=y b=y<a", ""),
    "its parent comes later": ("b=x<a a=x", ""),
    "the keys of two parents": ("a=x b=y c=y<a d=x<b", "cd"),
    "a waiter in between": ("a=x w=xy c=y<a", "wc"),
    "a slot whose holder waits for its parent's key": ("a:f2=x h:f2=x c:f2<a?", "hc"),
}


@pytest.mark.parametrize("case", CASES)
def test_deadlocked_children(case: str) -> None:
    text, expected = CASES[case]
    assert {*find_deadlocked(index_of(text))} == {*expected}
