"""Workflows of many shapes. Steps are much shorter than timers, so a restart changes no race."""

import asyncio
from contextlib import aclosing, suppress
from functools import partial

from quorumlog import Refused, Workflows

SCRIPTS = {
    "line": [],
    "sleeps": [],
    "rollback": [],
    "rollback_after_sleep": [],
    "cancelled": [(5, "cancel")],
    "cancelled_in_branches": [(15, "cancel")],
    "halted": [(1, "deploy")],
    "branches": [],
    "refusal_in_branch": [],
    "caught_refusal": [],
    "caught_refusal_beside_sleep": [],
    "caught_refusal_beside_steps": [],
    "branch_that_awaits_no_step": [],
    "all_finish": [],
    "race": [],
    "race_with_slow_loser": [],
    "race_won_by_sleep": [],
    "race_without_closing": [],
    "race_with_event": [(5, "send", "go")],
    "race_then_rollback": [],
    "races_in_a_loop": [],
    "nested": [],
    "sleeps_in_branches": [],
    "early_event": [(0.05, "send", "go")],
    "event_in_time": [(5, "send", "go")],
    "event_too_late": [(15, "send", "go")],
    "reminder": [(15, "send", "other")],
    "event_twice": [(5, "send", "go")],
    "event_in_two_branches": [(5, "send", "go")],
    "event_in_a_late_branch": [(5, "send", "go")],
    "asyncio_gather": [],
    "asyncio_gather_rollback": [],
    "asyncio_gather_of_sequences": [],
    "asyncio_gather_with_sleep": [],
    "children": [],
    "child_outside_step": [],
    "child_rolled_back": [],
    "queued": [],
}
"""For each workflow: what others do while it runs, and after how many seconds."""


def do(run, name, tenths=1, *, refuses=False):
    payload = {"tenths": tenths, "refuses": refuses}
    return run.post(f"http://shop.example/{name}", payload, undo=f"http://shop.example/{name}")


async def chain(run, *steps):
    """Execute steps in turn: a number is a sleep, `a:3` takes 0.3 seconds, and `a!` refuses."""
    results = []
    for step in steps:
        if isinstance(step, int):
            await run.sleep(step)
        else:
            name, _, tenths = step.rstrip("!").partition(":")
            results.append(await do(run, name, float(tenths or 1), refuses=step.endswith("!")))
    return results


def branch(*steps):
    return lambda run: chain(run, *steps)


async def first(run, *branches):
    async with aclosing(run.as_finished(*branches)) as finished:
        async for winner in finished:
            return winner
    raise AssertionError


async def double(number):
    return 2 * number


class Programs:
    """Defines the workflows for a worker. In the recording, `halted` had a bug at first."""

    def __init__(self):
        self.flows = Workflows("shop", "http://coordinator.example")
        self.workflows = {name: self.flows.workflow(getattr(self, name)) for name in SCRIPTS}
        self._child = self.flows.workflow(self.child)
        self._limited = self.flows.workflow(at_once=1)(self.limited)

    async def line(self, run):
        await run.now()
        await run.uuid()
        return [await chain(run, "a", "b"), await run.step(double, 2), await run.step(lambda: 1)]

    async def sleeps(self, run):
        return await chain(run, "a", 10, "b", 10, 0, 10, "c", 10)

    async def rollback(self, run):
        await chain(run, "a", "b", "c", "d!")

    async def rollback_after_sleep(self, run):
        await chain(run, "a", 10, "b", 10)
        raise Refused("too late")

    async def cancelled(self, run):
        await chain(run, "a", "b", 10, "never")

    async def cancelled_in_branches(self, run):
        await run.gather(branch("a", 10, "b:80", "never"), branch("c", 30, "never2"), lambda r: r.event("go"))

    async def halted(self, run):
        async def buggy(run):
            await do(run, "a")
            return await do(run, "b")

        return await run.gather(buggy, branch("c:3", "d"))

    async def branches(self, run):
        return [await run.gather(branch("a", "b:4"), branch("c:2", "d"), branch()), await do(run, "e")]

    async def refusal_in_branch(self, run):
        await do(run, "a")
        await run.gather(branch("b", "c!"), branch("d:9", "never"), branch(10, "never2"))

    async def caught_refusal(self, run):
        with suppress(Refused):
            await run.gather(branch("a", "b!"), branch("c:9", "never"))
        return await chain(run, "d", "e")

    async def caught_refusal_beside_sleep(self, run):
        with suppress(Refused):
            await run.gather(branch(10, "never"), branch("a!"), lambda r: r.event("go", timeout_s=20))
        return await chain(run, "b", 20, "c")

    async def caught_refusal_beside_steps(self, run):
        with suppress(Refused):
            await run.gather(branch("a", "b", "c:40", "never"), branch("d:9!"), branch("e:20!"))
        return await chain(run, "f", "g")

    async def branch_that_awaits_no_step(self, run):
        async def slow(run):
            await asyncio.sleep(1)
            await do(run, "a", 9)

        await run.gather(slow, branch("b:9", "c:2", "d!"))

    async def all_finish(self, run):
        finished = run.as_finished(branch("a:20"), branch("b"), branch(10, "c"))
        return [[index, await do(run, f"after{index}")] async for index, _ in finished]

    async def race(self, run):
        return [await first(run, branch("a", 10, "never"), branch("b:5")), await chain(run, "c", 20, "d")]

    async def race_with_slow_loser(self, run):
        return [await first(run, branch("a:9", "never"), branch("b")), await chain(run, "c", "d")]

    async def race_won_by_sleep(self, run):
        winner = await first(run, lambda r: r.event("go"), branch(10), branch(20, "never"))
        return [winner, await chain(run, "a", 20, "b")]

    async def race_without_closing(self, run):
        async for index, _ in run.as_finished(branch("a:9", "never"), branch("b"), branch(10, "never2")):  # noqa: B007
            break
        return [index, await chain(run, "c", 20, "d")]

    async def race_with_event(self, run):
        winner = await first(run, branch(10, "never"), lambda r: r.event("go", timeout_s=20))
        return [winner, await chain(run, "a", 20, "b")]

    async def race_then_rollback(self, run):
        await first(run, branch("a:9", "never"), branch("b"), branch("c", 10, "never2"))
        await chain(run, "d", 20, "e!")

    async def races_in_a_loop(self, run):
        return [await first(run, branch(10, f"never{n}"), branch(f"a{n}", 6)) for n in range(3)]

    async def nested(self, run):
        async def catching(run):
            with suppress(Refused):
                await run.gather(branch("a!"), branch("b:5", "never"))
            return await do(run, "c")

        async def racing(run):
            return [await first(run, branch(10, "never2"), catching), await do(run, "d")]

        return [await run.gather(racing, branch("e", 20, "f")), await do(run, "g")]

    async def sleeps_in_branches(self, run):
        return [await run.gather(branch(10, "a", 20), branch("b", 20, "c"), branch(5)), await do(run, "d")]

    async def early_event(self, run):
        return [await chain(run, "a", "b"), await run.event("go"), await do(run, "c")]

    async def event_in_time(self, run):
        return [await do(run, "a"), await run.event("go", timeout_s=10), await chain(run, "b", 20, "c")]

    async def event_too_late(self, run):
        with suppress(TimeoutError):
            return await run.event("go", timeout_s=10)
        return await chain(run, "a", 20, "b")

    async def reminder(self, run):
        with suppress(TimeoutError):
            return await run.event("go", timeout_s=10)
        return [await do(run, "a"), await run.event("other", timeout_s=10), await do(run, "b")]

    async def event_twice(self, run):
        found = [await run.event("go"), await do(run, "a"), await run.event("go"), await do(run, "b")]
        found += [await run.event("go", timeout_s=10), await chain(run, 10, "c")]
        with suppress(TimeoutError):
            await run.event("go")
            await run.event("other", timeout_s=10)
        return [found, await do(run, "d")]

    async def event_in_two_branches(self, run):
        async def wait(name, timeout_s, run):
            return [await run.event("go", timeout_s=timeout_s), await do(run, name)]

        return await run.gather(partial(wait, "a", None), partial(wait, "b", 10), partial(wait, "c", None))

    async def event_in_a_late_branch(self, run):
        async def wait(name, after_s, run):
            return [await chain(run, after_s), await run.event("go", timeout_s=30), await do(run, name)]

        return await run.gather(partial(wait, "a", 10), partial(wait, "b", 0))

    async def asyncio_gather(self, run):
        return [await asyncio.gather(do(run, "a", 3), do(run, "b"), do(run, "c", 2)), await do(run, "d")]

    async def asyncio_gather_rollback(self, run):
        await asyncio.gather(do(run, "a", 3), do(run, "b"))
        await asyncio.gather(do(run, "c", 9), do(run, "d", refuses=True))

    async def asyncio_gather_of_sequences(self, run):
        return [await asyncio.gather(chain(run, "a", "b:20"), do(run, "c", 5)), await do(run, "d")]

    async def asyncio_gather_with_sleep(self, run):
        return [await asyncio.gather(run.sleep(10), do(run, "a")), await do(run, "b")]

    async def child(self, run, *steps):
        return await chain(run, *steps)

    async def children(self, run):
        one, two = (partial(self._child.run, gid) for gid in ("one", "two"))
        found = await run.gather(lambda r: r.step(one, "a", 10, "b"), lambda r: r.step(two, "c"))
        return [found, await do(run, "d")]

    async def child_outside_step(self, run):
        return [await do(run, "a"), await self._child.run("one", "b", 10, "c"), await do(run, "d")]

    async def child_rolled_back(self, run):
        await do(run, "a")
        await run.step(self._child.run, "one", "b", "c!")

    async def limited(self, run, name):
        return await chain(run, name, 10)

    async def queued(self, run):
        for name in "ab":
            await run.step(self._limited.start, name, name)
        return [await run.step(self._limited.run, name, name) for name in "ab"]
