"""A machine that runs `quorumlog serve`, under a supervisor that restarts it."""

import argparse
import asyncio
import math
from functools import cache

from quorumlog_server.member.member import Member
from quorumlog_server.member.out_of_space import SteppedAside
from quorumlog_server.member.run import STOP_S_MAX, Host
from quorumlog_server.settings.flags import add_options, load
from raft.testing.world.event_loop import VirtualStagingWorker
from tests.cluster_simulator.world.disk import Disk, DiskWorker
from tests.cluster_simulator.world.loop import Process, until
from tests.cluster_simulator.world.network import RESET, Endpoint
from tests.cluster_simulator.world.sockets import address_of

RESTART_S = 3.0

SMALL = (
    "--log-segment-bytes=1048576",
    "--state-flush-bytes=1048576",
    "--max-request-bytes=262144",
)


def peer_urls(name):
    return (f"http://{name}:2380",)


def initial_cluster(names):
    return "--initial-cluster=" + ",".join(f"{name}={peer_urls(name)[0]}" for name in names)


@cache
def _parser():
    add_options(parser := argparse.ArgumentParser())
    return parser


def _contains(path, data):
    try:
        return data in path.read_bytes()
    except IsADirectoryError, FileNotFoundError:  # LevelDB's thread deletes the tables that it has merged
        return False


class Machine(Host):
    token = "0123456789abcdef"
    """For its coordinator, which ignores it unless `has_tokens`."""

    def __init__(self, world, name):
        self._world, self.name, self.address = world, name, address_of(name)
        self.endpoint, self.coordinator_url = f"{name}:2379", f"http://{self.address}:36789"
        self.disk = Disk(world.root / name)
        self.disk.path.mkdir()
        self.data_dir = self.disk.path / "data"
        self.flags = ()
        self.has_tokens = False
        self.expected_errors = ()
        """The classes of the errors with which the member may exit. Any other fails the run."""
        self.stalled_until_s = -math.inf
        """When its last pause, or the last fault of a slow disk, has ended."""
        self.error = None
        """That of the last exit."""
        self.restarts = True
        self.process = self._member = self._restart = None
        self.is_enabled = self.is_ready = False
        self.node = self.context = self.store = self.coordinator = None
        """The parts of the latest run, for scripts that look inside."""

    def start(self, *flags):
        """Start the member, unless it runs. Without `flags`, those of the last start apply."""
        self.flags, self.is_enabled = flags or self.flags, True
        if self.process is None:
            self.process = Process(self._world.loop, self.name, self.address, self.disk)
            self._member = Member(self._config(), _host=self)
            self._world.processes[self.process] = self.process.spawn(self._serve(self.process))

    def kill(self):
        self.is_enabled = False
        self._end_process()

    async def stop(self):
        """Stop the member as SIGTERM does."""
        self.is_enabled = False
        if process := self.process:
            process.call_soon(self._member.stop)
            await until(lambda: process.is_dead, f"{self.name} stops", 60)

    def reset_clients(self):
        """Reset the connections of all clients, as a load balancer may."""
        for each in [*self.process.resources]:
            if isinstance(each, Endpoint) and each.port in (2379, 36789):
                each.send(RESET)

    def holds(self, data, patterns=("log/*", "state/*/*")):
        """Return whether such a file of the data directory has `data`, which must not be compressible."""
        paths = (path for each in patterns for path in sorted(self.data_dir.glob(each), reverse=True))
        return any(_contains(path, data) for path in paths)

    def replace_disk(self):
        """Leave the member without a data directory."""
        self.data_dir.rename(self.disk.path / f"former-{len([*self.disk.path.iterdir()])}")

    def _config(self):
        own = (
            f"--name={self.name}",
            f"--data-dir={self.data_dir}",
            f"--listen-peer-urls=http://{self.address}:2380",
            f"--initial-advertise-peer-urls={peer_urls(self.name)[0]}",
            f"--listen-client-urls=http://{self.address}:2379",
            f"--advertise-client-urls=http://{self.endpoint}",
            f"--listen-coordinator-urls={self.coordinator_url}",
            f"--participant-allow={self._world.clients.address}",
        )
        if self.has_tokens:
            tokens = self._world.root / "tokens"
            tokens.touch(0o600)
            tokens.write_text(f"{self.token} operate\n")
            own += (f"--coordinator-token-file={tokens}",)
        return load(_parser().parse_args([*own, *SMALL, *self.flags]), {})

    async def _serve(self, process):
        error = None
        try:
            await self._member.run()
        except Exception as raised:
            error = raised
        if process is self.process:
            self._exit(error)

    def _end_process(self):
        if self._restart:
            self._restart.cancel()
        if self.process:
            self.process.kill()
        self.process, self.is_ready = None, False

    def _exit(self, error):
        self._world.note(f"exits with {type(error).__name__}: {error}" if error else "exits")
        self._end_process()
        self.error = error
        if error is not None and not self._is_expected(error):
            self._world.fail(error)
        if self.is_enabled and self.restarts:
            loop = asyncio.get_running_loop()
            self._restart = loop.call_later(RESTART_S, self.start, context=self._world.clients.context)

    def _is_expected(self, error):
        if isinstance(error, SteppedAside):  # its stop has timed out
            return self.disk.is_slow or self._world.loop.now_s - STOP_S_MAX < self.stalled_until_s
        return isinstance(error, self.expected_errors)

    # Host

    def node_options(self):
        return {"make_worker": lambda _: VirtualStagingWorker(DiskWorker())}

    def on_started(self, node, monitor):
        self.node, self.coordinator = node, monitor.coordinator
        self.context, self.store = monitor.context, monitor.context.store

    def on_ready(self):
        self.is_ready = True

    def on_stopping(self):
        self.is_ready = False

    def abort(self, error):
        self._exit(error)
        raise asyncio.CancelledError  # as after `os._exit`, the caller must not go on
