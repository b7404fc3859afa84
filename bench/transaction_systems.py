"""The systems that coordinator.py compares. Each runs the same steps with the same participant."""

import asyncio
import json
import os
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from itertools import count, cycle, islice
from pathlib import Path
from typing import Any, NamedTuple

import uvloop

import ngrpc
from bench import ROOT, grpc_participant
from bench.application import Application, Load
from bench.transaction_models import MODELS
from coordinator.pb import dtm_pb2
from quorumlog_cli.bench.conditions import commit
from quorumlog_cli.bench.cpu import cpu_s
from quorumlog_cli.bench.transactions import GID, SCATTER, Client, Failed, Outcome, keep_in_flight
from tests.support.cluster import coordinators
from tests.support.cluster.cluster import ClusterError, LocalCluster, etcd_version
from tests.support.servers import Postgres

STEPS = 2
"""The number of steps in a transaction. It is configurable only for durable functions."""
WARMUP_S = 1.0
READY_S_MAX = 60.0

WORKFLOW = "workflow"
"""The model that has no coordinator: a durable function."""

type Times = Mapping[str, float]
"""Seconds of CPU time by the name of the process that used them."""


class Participant(NamedTuple):
    port: int
    pid: int


@contextmanager
def idle_participant(module: str = "bench.idle_participant") -> Iterator[Participant]:
    """Run a service that does nothing."""
    command = [sys.executable, "-m", module]
    with subprocess.Popen(
        command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdin is not None and process.stdout is not None
        try:
            yield Participant(int(process.stdout.readline()), process.pid)
        finally:
            process.stdin.close()


class System(ABC):
    """A system under test, which runs transactions."""

    name: str
    version: str
    remarks: str
    """A description of its guarantees, which readers need for a fair comparison."""

    def __init__(self, participant: Participant) -> None:
        self._participant = participant
        self._opened = ExitStack()

    def close(self) -> None:
        """Stop what `open` has started, even if it failed."""
        self._opened.close()

    def measure(self, load: Load) -> dict[str, Any]:
        """Run one load, and return its figures. Raises ClusterError if the system is not ready after a
        minute."""
        self._resume()
        os.sync()  # so that this system does not wait for another system's writes
        try:
            self._warm_up(load)
            before = self._times()
            figures = self._run(load)
            return figures | {"cpu_us": costs(before, self._times(), figures["ok"])}
        finally:
            self.pause()

    def _warm_up(self, load: Load) -> None:
        """Run the load briefly, repeating until no transaction fails, since the system may still be electing
        a leader."""
        deadline = time.monotonic() + READY_S_MAX
        while errors := self._run(load._replace(transactions=sys.maxsize, seconds=WARMUP_S))["errors"]:
            problem = f"{self.name} is not ready: {', '.join(errors)}"
            if time.monotonic() > deadline:
                raise ClusterError(problem)
            print(problem, file=sys.stderr)

    def _times(self) -> dict[str, float]:
        return {"participant": cpu_s(self._participant.pid)}

    @abstractmethod
    def open(self) -> None: ...

    @abstractmethod
    def _run(self, load: Load) -> dict[str, Any]: ...

    def pause(self) -> None:  # noqa: B027 # not every system needs it
        """Pause the system until `_resume`. The default does nothing, for systems that idle cheaply."""

    def _resume(self) -> None:  # noqa: B027
        """Resume, and return when all processes respond."""


def costs(before: Times, after: Times, transactions: int) -> dict[str, int]:
    """Return the microseconds of CPU time per transaction: of each process, of all processes of the
    system together, and of the busiest one."""
    per_process = {name: (after[name] - before[name]) / max(1, transactions) * 1e6 for name in before}
    parts = [us for name, us in per_process.items() if name not in ("generator", "participant")]
    return {
        name: round(us) for name, us in {"system": sum(parts), "busiest": max(parts), **per_process}.items()
    }


class Cluster(coordinators.Coordinators):
    """Nodes that coordinate transactions, running the executable of a given checkout."""

    def __init__(self, checkout: Path, directory: Path, nodes: int) -> None:
        super().__init__(directory, size=nodes)
        programs = Path(sys.executable).parent if checkout == ROOT else checkout / ".venv/bin"
        self._program = str(programs / "quorumlog")

    def command(self, index: int, **changed: str) -> list[str]:
        return [self._program, *super().command(index, **changed)[1:]]


class Nodes(System):
    """The base class of the systems that run on a quorumlog cluster."""

    def __init__(
        self, name: str, checkout: Path, directory: Path, participant: Participant, nodes: int
    ) -> None:
        super().__init__(participant)
        self.name = name
        self.version = f"commit {commit(checkout)}, {nodes} {'node' if nodes == 1 else 'nodes'}"
        self._cluster: coordinators.Coordinators = Cluster(checkout, directory, nodes)

    def open(self) -> None:
        self._opened.enter_context(self._cluster)
        self._cluster.start()
        asyncio.run(self._cluster.wait_healthy())

    def pause(self) -> None:
        for index in self._cluster.running():
            self._cluster.pause(index)

    def _resume(self) -> None:
        for index in self._cluster.running():
            self._cluster.resume(index)
        asyncio.run(self._cluster.wait_healthy())

    def _times(self) -> dict[str, float]:
        return super()._times() | {member.name: cpu_s(member.pid) for member in self._cluster.members}


class Coordinators(Nodes):
    """Nodes to which a client sends transactions."""

    remarks = (
        "each transaction is synced on a majority when it is accepted and when it finishes. After "
        "a crash, both steps may run again. Each transaction is submitted over HTTP"
    )

    def __init__(self, *args: Any, target: str) -> None:
        """`target` selects where transactions are sent: "all" nodes, or the "leader"."""
        super().__init__(*args)
        self._target = target
        self._numbers = count()

    def _run(self, load: Load) -> dict[str, Any]:
        return uvloop.run(self._send(load))

    async def _send(self, load: Load) -> dict[str, Any]:
        ports = self._cluster.ports
        if self._target == "leader":
            ports = [ports[await self._cluster.leader()]]
        return (await self._load(ports, islice(self._numbers, load.transactions), load)).summary()

    async def _load(self, ports: Sequence[int], numbers: Iterator[int], load: Load) -> Outcome:
        client = Client(MODELS[load.model](f"http://127.0.0.1:{self._participant.port}"))
        await client.connect(ports, self._participant.port, load.in_flight)
        outcome = await keep_in_flight(load.in_flight, client.run, numbers, load.seconds)
        client.close()
        return outcome

    def _times(self) -> dict[str, float]:
        return super()._times() | {"generator": time.process_time()}


class CoordinatorsOverGrpc(Coordinators):
    """Nodes that receive sagas over gRPC, and call a gRPC participant."""

    remarks = "as over HTTP. Each saga is submitted over gRPC, and both steps are gRPC methods"

    def open(self) -> None:
        self._participant = self._opened.enter_context(idle_participant(grpc_participant.__name__))
        super().open()

    async def _load(self, ports: Sequence[int], numbers: Iterator[int], load: Load) -> Outcome:
        service = f"127.0.0.1:{self._participant.port}/{grpc_participant.SERVICE}"
        saga = dtm_pb2.Transaction(
            gid=GID.decode(),
            trans_type="saga",
            options=dtm_pb2.Options(wait_result=True),
            steps=json.dumps([{"action": f"{service}/Do", "compensate": f"{service}/Undo"}] * STEPS),
            payloads=[b"\x08\x01"] * STEPS,
        ).SerializeToString()
        channels = [ngrpc.insecure_channel(f"127.0.0.1:{port}") for port in ports]
        methods = cycle(channel.unary_unary("/dtmgimp.Dtm/Submit") for channel in channels)
        idle = deque(
            islice(methods, max(load.in_flight, len(ports)))
        )  # spread over the nodes like the HTTP connections

        async def run(number: int) -> None:
            request, submit = saga.replace(GID, b"%016x" % (number * SCATTER % 2**64)), idle.popleft()
            try:
                while (code := await (call := submit(request)).code()).name != "OK":
                    if code.name != "FAILED_PRECONDITION":  # it is still running
                        raise Failed(f"{code.name}: {(await call.details())[:100]}")
            finally:
                idle.append(submit)

        try:
            return await keep_in_flight(load.in_flight, run, numbers, load.seconds)
        finally:
            for channel in channels:
                await channel.close()


class CoordinatorsOnEtcd(Coordinators):
    """Processes of `quorumlog coordinator`, on an etcd cluster of the same size."""

    def __init__(self, name: str, checkout: Path, directory: Path, *args: Any, target: str) -> None:
        super().__init__(name, checkout, directory, *args, target=target)
        size = len(self._cluster.members)
        self._etcd = LocalCluster(directory / "etcd", kind="etcd", size=size)
        self._cluster = coordinators.CoordinatorsOnEtcd(directory, self._etcd, size=size)
        self.version += f", each with a coordinator process and an etcd {etcd_version()} member"

    def open(self) -> None:
        self._opened.enter_context(self._etcd)
        self._etcd.start()
        super().open()

    def pause(self) -> None:
        super().pause()
        for index in self._etcd.running():
            self._etcd.pause(index)

    def _resume(self) -> None:
        for index in self._etcd.running():
            self._etcd.resume(index)
        asyncio.run(self._etcd.wait_healthy())
        super()._resume()

    def _times(self) -> dict[str, float]:
        return super()._times() | {f"etcd {member.name}": cpu_s(member.pid) for member in self._etcd.members}


class DurableFunctions(Nodes):
    """A worker with `quorumlog.Workflows`, and the nodes that store the results of its steps."""

    remarks = (
        "one worker process; a majority has synced the result of each step before the "
        "next begins. After a crash, one step may run again"
    )

    def __init__(self, *args: Any, steps: int) -> None:
        super().__init__(*args)
        self._steps = steps

    def open(self) -> None:
        super().open()
        urls = ",".join(f"http://127.0.0.1:{port}" for port in self._cluster.ports)
        environment = {**os.environ, "QUORUMLOG_COORDINATOR": urls}
        arguments = "bench.workflows_application", str(self._steps), str(self._participant.port)
        self._application = Application(Path(sys.executable), *arguments, environment=environment)
        self._opened.callback(self._application.close)
        self._application.wait_ready()

    def pause(self) -> None:
        self._application.pause()
        super().pause()

    def _resume(self) -> None:
        super()._resume()
        self._application.resume()

    def _run(self, load: Load) -> dict[str, Any]:
        return self._application.run(load)

    def _times(self) -> dict[str, float]:
        return super()._times() | {"application": cpu_s(self._application.pid)}


class DurablePostgres(Postgres):
    """PostgreSQL with its own defaults, which sync each commit."""

    def _command(self) -> list[str]:
        return [*super()._command(), "-c", "fsync=on"]

    def cpu_s(self) -> float:
        """Return the CPU time of all its processes, including those that have exited."""
        assert self._process is not None
        pid = self._process.pid
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        return cpu_s(pid, with_ended_children=True) + sum(cpu_s(int(child)) for child in children)


def installed(python: Path, package: str) -> str:
    """Return the name and version of a package installed for `python`. Raises ClusterError."""
    program = f"from importlib.metadata import version; print({package!r}, version({package!r}))"
    done = subprocess.run([str(python), "-c", program], capture_output=True, text=True)
    if done.returncode:
        raise ClusterError(f"{package} is not installed for {python}: {done.stderr[-300:]}")
    return done.stdout.strip()


class Dbos(System):
    """A worker with DBOS, and PostgreSQL. It is never paused, since PostgreSQL closes idle connections."""

    name = "dbos"
    remarks = (
        "one worker process, and one PostgreSQL without a replica, which has synced the result of each "
        "step before the next begins. After a crash, one step may run again. No step has a compensation. "
        "More workers could use more cores; the CPU time shows how much that could gain"
    )

    def __init__(self, python: Path, participant: Participant, steps: int) -> None:
        """`python` is an interpreter with DBOS installed."""
        super().__init__(participant)
        self._python = python
        self._steps = steps

    def open(self) -> None:
        if DurablePostgres.program is None:
            raise ClusterError("PostgreSQL is not installed")
        self._database = DurablePostgres()
        self._opened.callback(self._database.stop)
        self._opened.callback(self._database.shut_down)
        version = self._database.execute("SHOW server_version")[0][0]
        self.version = f"{installed(self._python, 'DBOS')}, PostgreSQL {version}"
        url = self._database.url.replace("postgresql:", "postgresql+psycopg:")
        arguments = "bench.dbos_application", url, str(self._steps), str(self._participant.port)
        self._application = Application(self._python, *arguments, environment=os.environ)
        self._opened.callback(self._application.close)
        self._application.wait_ready()

    def _run(self, load: Load) -> dict[str, Any]:
        return self._application.run(load)

    def _times(self) -> dict[str, float]:
        times = {"application": cpu_s(self._application.pid), "postgresql": self._database.cpu_s()}
        return super()._times() | times
