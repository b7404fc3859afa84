"""Runs scripted tests among simulated machines, including those that are written for real processes."""

from argparse import Namespace
from concurrent.futures import Future
from functools import partial
from threading import Thread

from kvstore.storage.errors import StateError
from quorumlog_cli.commands.force_new_cluster import _force
from raft import RaftError
from tests.cluster_simulator.world.world import World
from tests.support.cluster.cluster import LocalCluster, Member, Place
from tests.support.scenarios import run_by


def simulated(make):
    """Decorate an async test to run on virtual time, with `make(world)` as its first argument."""

    def run(case):
        world = World(trace=print)
        world.run(lambda: case(make(world)))

    return run_by(run)


def unsupervised(machine):
    """Leave the exits of a machine's member to the script."""
    machine.restarts, machine.expected_errors = False, (RaftError, StateError, OSError)
    return machine


def force_new_cluster(machine):
    """Run that command, and return its report. It needs a thread, since it has an event loop of its own."""
    arguments, result = Namespace(data_dir=str(machine.data_dir), yes=True, bump_revision=None), Future()
    thread = Thread(target=lambda: result.set_result(_force(arguments)))
    thread.start()
    thread.join()
    return result.result(0)[0]


def on_virtual_time(case):
    """Let `make_cluster` of a test in tests/process make a VirtualCluster."""
    return simulated(lambda world: partial(VirtualCluster, world))(case)


class _Child:
    """Stands in for the Popen of a member."""

    def __init__(self, machine):
        self._machine, self._process = machine, machine.process

    def poll(self):
        return int(self._machine.error is not None) if self._process.is_dead else None

    returncode = property(poll)


class VirtualCluster(LocalCluster):
    def __init__(self, world, *, has_coordinator=False, **options):
        self._world, self._machines, self._cut = world, [], []
        self._flags = () if has_coordinator else ("--listen-coordinator-urls=none",)
        super().__init__(world.root, **options)
        world.listeners.append(self._log)

    def _log(self, event):
        with (self.directory / f"{event.process}.log").open("a") as file:
            print(event, file=file)

    def make_member(self, *, joins=False):
        machine = unsupervised(self._world.machine(name := f"n{len(self.members) + 1}"))
        files, place = (
            (machine.data_dir, self.directory / f"{name}.log"),
            Place(machine.address, machine.address),
        )
        self.members.append(Member(name, 2379, 2380, *files, joins=joins, place=place))
        self._machines.append(machine)
        return len(self.members) - 1

    def spawn(self, command, log_path):
        machine = self._world.machine(log_path.stem)
        machine.start(*self._flags, *command[2:])
        return _Child(machine)

    def kill(self, *indices):
        for index in indices:
            self._machines[index].kill()

    def pause(self, index):
        self._machines[index].process.pause()
        self.members[index].paused = True

    def resume(self, index):
        self._machines[index].process.resume()
        self.members[index].paused = False

    async def stop(self, index):
        await self._machines[index].stop()
        return await self.wait_exit(index)

    def cut(self, links):
        """Cut these links (tests/support/cluster/cuts.py), and restore all others."""
        self._world.network.heal(self._cut)
        self._cut = [(self._machines[one].address, self._machines[other].address) for one, other in links]
        self._world.network.cut(self._cut)
