"""n1 and n2 in the site `main`, and n3 in `dr`, with a round trip of 100 ms between the sites."""

from __future__ import annotations

import asyncio
import random
import shutil
from argparse import Namespace
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from unittest import mock

from coordinator.clock import Clock
from coordinator.coordinator import Coordinator
from coordinator.participants import Admission, Answer
from coordinator.tools import Tools
from coordinator.transaction import Result
from kvstore import (
    ApiContext,
    CommandKind,
    LeaseExpiry,
    allow_put_batches,
    build_methods,
    lock_leases,
    publish_member,
    slices,
)
from kvstore.client import Client, lease
from kvstore.pb.auth_state_pb2 import AuthCommand
from kvstore.storage import sweeper
from kvstore.store import open_or_rebuild
from quorumlog_cli.commands import force_new_cluster
from quorumlog_server.files.restored_note import read_base, read_recovery, write_base
from quorumlog_server.member.backend import member_backend
from raft import DataDirectory, InitialMember, Node, NodeConfig
from raft.runtime.factories import NodeFactories
from raft.transport.memory_network import DROP, MemoryNetwork
from tests.support.kvstore.auth import PASSWORD, user
from tests.support.kvstore.channel import Server, connecting_to
from tests.support.kvstore.replicas import LocalCall
from tests.support.virtual_loop import run_virtually

ZONES = {"n1": "main", "n2": "main", "n3": "dr"}
ONE_WAY_S = 0.05
DISK_S = 0.001


def now_s():
    return asyncio.get_running_loop().time()


async def until(is_true, what, timeout_s=30):
    deadline_s = now_s() + timeout_s
    while not is_true():
        assert now_s() < deadline_s, f"not within {timeout_s} s: {what}"
        await asyncio.sleep(0.05)


def peer_urls(name):
    return (f"http://{name}:2380",)


class _Worker:
    """Runs a node's disk jobs on the event loop."""

    def __init__(self, disk):
        self._disk, self._last = disk, None

    def submit(self, job, done):
        self._last = asyncio.create_task(self._run(self._last, job, done))

    async def _run(self, previous, job, done):
        await (previous or asyncio.sleep(0))
        await asyncio.sleep(DISK_S)
        await self._disk.wait()
        done(job(), None)

    async def stop(self):
        await (self._last or asyncio.sleep(0))


class Member:
    """What `quorumlog serve` runs."""

    def __init__(self, sites, name, directory, store, node):
        self.store, self.node, self._directory, self._tasks = store, node, directory, {}
        self.context = ApiContext(store, node)
        self.context.recovery = read_recovery(directory.path)
        self.server = Server(build_methods(self.context), sites.answered, run=self.run)
        backend = member_backend(node, self.context, (), None)

        def unix_ms():
            return 1_800_000_000_000 + round(now_s() * 1000)

        tools = Tools(
            kv=backend.kv,
            clock=Clock(now_s),
            participants=sites,
            admission=Admission(now=now_s, unix_ms=unix_ms),
            random=random.Random(name),
            unix_ms=unix_ms,
            node=name,
            ack_barrier=backend.ack_barrier,
        )
        self.coordinator = Coordinator(tools, cluster=f"{node.cluster_id:x}", leadership=backend.leadership)
        self.is_ready = False
        self.run(LeaseExpiry(self.context, now_s=now_s, sleep=asyncio.sleep).run())
        self.run(self._serve(name))

    async def _serve(self, name):
        await self.node.wait_replayed()
        async with self.coordinator.running():
            await publish_member(self.context, name, ())
            await allow_put_batches(self.context)
            self.is_ready = True
            await asyncio.Event().wait()

    def run(self, work):
        """Run `work` until this member stops."""
        task = asyncio.create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    async def stop(self):
        self.server.kill()
        tasks = [*self._tasks]
        for task in tasks:
            task.cancel()
        _, stuck = await asyncio.wait(tasks, timeout=60)
        assert not stuck, f"tasks have ignored their cancellation: {stuck}"
        await self.node.stop()
        self._directory.close()


class Sites:
    def __init__(self, root, policy, has_users):
        self.policy, self._root, self._has_users = policy, root, has_users
        self.running = {}
        self.disks = defaultdict(asyncio.Event)
        """By member: cleared while its disk hangs."""
        self.one_way_s, self.is_cut = ONE_WAY_S, False
        self.calls = defaultdict(set)
        """By transaction: the branches whose participants were called."""
        self.answered = Counter()
        """The calls of clients, by method and path."""
        self.report = {}
        """What force-new-cluster has said."""
        self._names, self._arrivals_s = {}, defaultdict(float)
        self._joining = None
        self._network = MemoryNetwork()
        self._network.fault = self._delay_s

    async def found(self):
        members = {number: InitialMember(name, peer_urls(name)) for number, name in enumerate(ZONES, 1)}
        for number, member in members.items():
            await self.start(member.name, cluster_id=7, node_id=number, members=members)
        await self.ready()
        if self._has_users:
            await self.leader.context.allow(CommandKind.CHECKED, LocalCall())
            for command in (*user("root"), AuthCommand(enable={"token_key": bytes(32)})):
                call = LocalCall(command.SerializeToString())
                await self.leader.context.propose(CommandKind.AUTH, call, command)
        await self.configure()
        await asyncio.sleep(1)

    async def configure(self):
        await self.lead("n1")
        for name, member in self.running.items():
            await self.leader.node.set_labels(member.node.node_id, {"zone": ZONES[name]})
        if self.policy.is_on:
            await self.leader.node.set_ack_policy(self.policy, timeout_s=5)

    async def start(self, name, **identity):
        path = str(self._root / name)
        directory = DataDirectory.open(path, **identity)
        base, own = read_base(path), directory.identity
        store = open_or_rebuild(directory.state_path, base=base)
        self._names[own.node_id] = name
        self.disks[name].set()
        node = await Node.start(
            NodeConfig(
                data_dir=path,
                peer_urls=peer_urls(name),
                log_segment_bytes=1 << 20,
                command_bytes_max=1 << 18,
                orders_proposals=False,
            ),
            store,
            directory=directory,
            transport=self._network.transport(own.node_id, own.incarnation),
            make_worker=lambda _: _Worker(self.disks[name]),
            application_note=base,
            factories=NodeFactories(random_bits=random.getrandbits, clock_s=now_s),
        )
        store.start()
        self.running[name] = Member(self, name, directory, store, node)

    async def join(self, name, node_id):
        """Start a member that was added, with an empty data directory."""
        about, path = self._network.describe(self.leader.node.node_id), self._root / name
        shutil.rmtree(path)
        path.mkdir()
        if about.application:
            write_base(str(path), about.application)
        initial = {each.node_id: InitialMember("", each.peer_urls) for each in about.initial}
        await self.start(name, cluster_id=about.cluster_id, node_id=node_id, members=initial, is_joining=True)
        member = self.running.pop(name)  # it serves no client before it has a state
        self._joining = name
        await until(lambda: member.is_ready, f"{name} has joined")
        self.running[name], self._joining = member, None

    async def kill(self, *names):
        """Stop members without their peers or clients hearing from them again."""
        await asyncio.gather(*[self.running.pop(name).stop() for name in names])

    def force_new_cluster(self, name):
        arguments = Namespace(data_dir=str(self._root / name), yes=True, bump_revision=None)
        with ThreadPoolExecutor(1) as thread:  # the command runs an event loop of its own
            self.report, _ = thread.submit(force_new_cluster._force, arguments).result()

    async def ready(self):
        await until(lambda: self.leader and all(each.is_ready for each in self.running.values()), "all serve")

    @property
    def leader(self):
        return next((each for each in self.running.values() if each.node.leader == each.node.node_id), None)

    async def lead(self, name):
        await until(lambda: self.leader, "there is a leader")
        await self.leader.node.transfer_leadership(self.running[name].node.node_id)

    def server_at(self, endpoint):
        member = self.running.get(endpoint.partition(":")[0])
        return member and member.server

    def client(self, names=ZONES):
        login = {"user": "root", "password": PASSWORD} if self._has_users else {}
        return Client([f"{name}:2379" for name in names], timeout_s=30, **login)

    async def call(self, request):
        """Answer the coordinator, as a participant."""
        self.calls[request.gid].add(request.branch_id)
        return Answer(Result.DONE, 200, "", 1, "")

    def _delay_s(self, message):
        link = self._names[message.sender], self._names[message.to]
        is_far = ZONES[link[0]] != ZONES[link[1]]
        if (is_far and self.is_cut) or not {*link} <= {*self.running, self._joining}:
            return DROP
        arrival_s = now_s() + (self.one_way_s if is_far else 0.0005)
        self._arrivals_s[link] = max(arrival_s, self._arrivals_s[link] + 1e-5)  # nothing overtakes
        return self._arrivals_s[link] - now_s()


def run_sites(root, policy, work, *, has_users=False, seed=0):
    """Run `work(sites)`. Nothing depends on real time, or on chance other than `seed`."""
    sites = Sites(root, policy, has_users)

    async def run():
        try:
            async with asyncio.timeout(600):
                await sites.found()
                await work(sites)
        finally:
            await sites.kill(*sites.running)

    with ExitStack() as stack:
        stack.callback(random.setstate, random.getstate())
        random.seed(seed)
        stack.enter_context(connecting_to(sites.server_at))
        stack.enter_context(mock.patch.object(lock_leases, "secrets", random))
        for module, clock in (slices, "perf_counter"), (sweeper, "perf_counter"), (lease, "slept_s"):
            stack.enter_context(mock.patch.object(module, clock, lambda: 0.0))
        run_virtually(run())
