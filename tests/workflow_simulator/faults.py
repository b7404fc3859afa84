"""The faults. Each is a coroutine that injects one, and ends when it has been repaired."""

import asyncio

from quorumlog.http import Reply
from tests.workflow_simulator.loop import now
from tests.workflow_simulator.services import PLAIN
from tests.workflow_simulator.workers import PATIENCE_S


class Faults:
    def __init__(self, simulation):
        self._simulation = simulation
        self._random = simulation.random
        self._note = simulation.history.note

    def choose(self, names=None):
        """Return the faults of a run. They are of a few kinds, and at most one sets code or data back."""
        if names is not None:
            return [getattr(self, name) for name in names]
        random = self._random
        kinds = [self.crash, self.pause, self.cut_off, self.lose_messages, self.deploy, self.retry]
        kinds += [self.stale_node, self.cut_off_node, self.crash_node, self.outage, self.congestion]
        kinds = random.sample(kinds, random.randint(1, 3))
        faults = random.choices(kinds, k=random.randint(1, 5))
        faults += [] if self._simulation.is_patched else [self.upgrade]
        changes = 8 if "Each" in repr(self._simulation.history.programs) else 1
        return faults + random.choices(([], [self.change_code], [self.restore]), (6, changes, 1))[0]

    def _worker(self):
        """Return a worker, preferably one that has workflows; None if none is running."""
        running = [each for each in self._simulation.workers if each.is_open and each.is_running]
        busy = [each for each in running if each.flows.worker.executions]
        return self._random.choice(busy or running or [None])

    def _seconds(self):
        """Return a duration that is shorter or longer than a lease."""
        return self._random.uniform(0.1, 4)

    async def crash(self):
        if worker := self._worker():
            self._note(f"{worker.name} crashes")
            worker.kill()
            await asyncio.sleep(self._random.random())
            self._simulation.start_worker(worker.functions)

    async def pause(self):
        if worker := self._worker():
            self._note(f"{worker.name} is paused")
            worker.may_lose_claims = True
            worker.pause()
            await asyncio.sleep(self._seconds())
            self._note(f"{worker.name} resumes")
            worker.resume()

    def _sender(self):
        return self._simulation.web if self._random.random() < 0.2 else self._worker()

    async def cut_off(self):
        if worker := self._sender():
            worker.may_lose_claims, worker.cut_off_until = True, now() + self._seconds()
            self._note(f"{worker.name} is cut off until {worker.cut_off_until:.3f}")

    async def lose_messages(self):
        if worker := self._sender():
            worker.may_lose_claims, worker.lossy_until = True, now() + self._seconds()
            self._note(f"{worker.name} has a bad network until {worker.lossy_until:.3f}")

    async def deploy(self):
        if worker := self._worker():
            self._simulation.start_worker(worker.functions)
            await self._shut_down(worker)

    async def upgrade(self):
        """Replace all workers, one by one, by those whose code has the patches."""
        simulation = self._simulation
        simulation.is_patched = True
        while old := [each for each in simulation.workers if not (each.is_patched or each.died.done())]:
            if old[0].is_open:
                simulation.start_worker(old[0].functions)
                if self._random.random() < 0.5:
                    self._note(f"{old[0].name} is killed")
                    old[0].kill()
                else:
                    await self._shut_down(old[0])
            await asyncio.sleep(self._random.choice((0.001, 0.2)))

    async def _shut_down(self, worker):
        self._note(f"{worker.name} shuts down")
        worker.spawn(worker.close())
        await asyncio.shield(worker.died)

    async def change_code(self):
        """For a while, replace a worker by one whose code differs in a recorded step of each workflow."""
        if worker := self._worker():
            simulation, changed = self._simulation, {}
            for gid, record in simulation.history.records.items():
                done = [
                    each for each in record.journal if each["kind"] == "done" and each["data"][:2] == '"s'
                ]
                if steps := [each for each in done if each["name"].endswith("do_item")] or done:
                    changed[gid] = self._random.choice(steps)["data"].strip('"').partition("-")[0]
            new = simulation.start_worker(worker.functions, [*changed.values()])
            await self._shut_down(worker)
            for gid in changed if self._random.random() < 0.5 else ():
                simulation.later(0, simulation.clients.cancel, gid)
            await asyncio.sleep(self._seconds())
            simulation.start_worker(worker.functions)
            await self._shut_down(new)

    async def lose_commit(self):
        """Let the shop's database lose a step that is done, or only its record, and cancel that workflow."""
        simulation, history = self._simulation, self._simulation.history
        for gid, record in [*history.records.items()]:
            done = {each["data"] for each in record.journal if each["kind"] == "done" and each.get("undo")}
            last = {effect.call.label: effect for effect in history.effects[gid]}
            for call in (each.call for each in last.values() if each.op == "do"):
                if call.step.how not in PLAIN and f'"{call.label}"' in done and simulation.shop.forget(call):
                    if is_lost := self._random.random() < 0.5:
                        history.lost.add(call.step.name)
                    self._note(
                        f"the database loses {'the commit' if is_lost else 'the record'} of {call.label}"
                    )
                    await simulation.clients.cancel(gid)
                    return

    async def retry(self):
        gid = self._random.choice([*self._simulation.history.programs])
        await self._simulation.operate(f"/v1/transactions/{gid}/retry")

    def _node(self):
        return self._random.choice([*self._simulation.cluster.nodes.values()])

    async def _lasts(self, text, seconds):
        self._note(f"{text} until {now() + seconds:.3f}")
        await asyncio.sleep(seconds)

    async def stale_node(self):
        node = self._node()
        node.is_stale = True
        await self._lasts(f"{node.name} is stale", self._seconds())
        node.is_stale = False
        node.recover()

    async def cut_off_node(self):
        """Cut a node off from the other members. Workers still reach it."""
        node = self._node()
        node.is_cut_off = True
        history, seconds = self._simulation.history, 1.5 * self._seconds()
        if all(each.is_cut_off for each in self._simulation.cluster.nodes.values()):
            # No node takes heartbeats, and afterwards a worker may first try one that is still cut off.
            history.late_heartbeats_until = max(history.late_heartbeats_until, now() + seconds + PATIENCE_S)
        await self._lasts(f"{node.name} is cut off", seconds)
        node.is_cut_off = False
        node.recover()

    async def crash_node(self):
        cluster, node = self._simulation.cluster, self._node()
        if not node.process.died.done():
            self._kill(node)
            await asyncio.sleep(self._seconds())
            if not cluster.is_replaced:
                self._simulation.start_node(cluster, node.name)

    def _kill(self, node):
        self._note(f"{node.name} crashes")
        node.process.kill()
        for receive, worker in node.connections.items():
            reset = Reply(0, "connection reset")
            asyncio.get_running_loop().call_later(0.001, receive, reset, context=worker.context)

    async def outage(self):
        """In a long outage, heartbeats are lost. So some workers are heard again much later than others."""
        cluster, seconds = self._simulation.cluster, 1.5 * self._seconds()
        cluster.is_down, cluster.loses_writes = True, seconds > 3
        await self._lasts("there is no majority", seconds)
        cluster.is_down = cluster.loses_writes = False

    async def congestion(self):
        """Delay some messages between the members, so that writes are committed after their timeout."""
        cluster = self._simulation.cluster
        cluster.congestion = 0.1
        history, seconds = self._simulation.history, self._seconds()
        history.late_heartbeats_until = max(history.late_heartbeats_until, now() + seconds + PATIENCE_S)
        await self._lasts("the store is congested", seconds)
        cluster.congestion = 0.0

    async def restore(self):
        simulation = self._simulation
        self._note("a backup is taken")
        backup, taken_s = [*simulation.cluster.log], now()
        await asyncio.sleep(self._random.random())
        simulation.cluster.is_replaced = True
        for node in simulation.cluster.nodes.values():
            self._kill(node)
        simulation.restore(backup, taken_s)
        await asyncio.sleep(self._random.random())
        while await simulation.operate("/v1/resume") != 200:  # noqa: ASYNC110
            await asyncio.sleep(0.5)
