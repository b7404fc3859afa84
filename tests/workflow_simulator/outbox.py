"""Starts and messages through the outbox: the real relay on a SQLite database, with faults at its deliveries.

It has random numbers of its own, so a seed that does not use it is not changed by it.
"""

import asyncio
import json
from concurrent.futures import Executor, Future
from contextlib import closing, contextmanager
from random import Random
from unittest.mock import patch

from quorumlog import outbox
from quorumlog.outbox.brokers.interface import Transport
from quorumlog.outbox.brokers.workflows import START_URL, WorkflowRequests
from quorumlog.outbox.relay import leases, poller
from quorumlog.outbox.relay.delivery import Delivery
from quorumlog.outbox.results import ResultKind
from quorumlog.testing.relay import outbox_clock
from quorumlog.tls import TlsFiles
from tests.workflow_simulator.loop import now
from tests.workflow_simulator.workers import ClientProcess

TIMEOUT_S = 2.0
ROLLED_BACK = "rolled-back"
"""The id of a workflow, and the name of a message, that are never committed."""


class Outbox:
    def __init__(self, simulation):
        self._simulation = simulation
        self._history = simulation.history
        self.random = Random(f"outbox {simulation.seed}")
        share = self.random.choice((0.0, 0.0, 0.8))
        roots = (gid for gid, program in self._history.programs.items() if not program.parent)
        self.gids = [gid for gid in roots if self.random.random() < share]
        """The workflows whose starts and messages go through the outbox."""
        self.faults_left = self.random.randint(0, 4)

    @contextmanager
    def isolated(self):
        """Use virtual time, with leases and backoffs that fit into a run."""
        with (
            outbox_clock(now),
            patch.object(poller, "LEASE_MARGIN_S", 1.0),
            patch.object(leases, "BACKOFF_S_MAX", 1.0),
        ):
            yield

    def open(self):
        if self.gids:
            outbox.create_table(self._simulation.shop.connect)
            for _ in range(self.random.choice((1, 2))):
                self._simulation.start_relay()

    @contextmanager
    def _transaction(self, *, commits=True):
        with closing(self._simulation.shop.connect()) as connection:
            yield connection
            connection.commit() if commits else connection.rollback()

    def start(self, gid):
        """Commit the start of a workflow, after a transaction that is rolled back. Return its row's id."""
        client, function = self._simulation.web.client, self._history.programs[gid].function
        with self._transaction(commits=False) as connection:
            client.start_in_transaction(connection, function, ROLLED_BACK)
            client.send_message_in_transaction(connection, gid, ROLLED_BACK)
        self._history.note(f"the start of {gid} is committed")
        self._simulation.counts["outbox starts"] += 1
        with self._transaction() as connection:
            return client.start_in_transaction(connection, function, gid)

    def send_message(self, gid, name, number):
        client = self._simulation.web.client
        with self._transaction() as connection:
            client.send_message_in_transaction(connection, gid, name, number, message_id=f"{name}{number}")

    async def until_sent(self, gid, row_id):
        """Wait until no relay will repeat a start. Its workflow must have begun by then."""
        query = "SELECT 1 FROM quorumlog_outbox WHERE id = ? AND is_open = 1"
        while True:
            with self._transaction() as connection:
                if not connection.execute(query, [row_id]).fetchall():
                    break
            await asyncio.sleep(0.1)
        if not (self._history.records[gid].status or gid in self._history.rewound):
            self._history.fail("outbox", f"the start of {gid} has left the outbox, and it has not begun")


class RelayProcess(ClientProcess, Transport):
    """It is also the relay's transport, which checks each delivery and injects faults around it."""

    def __init__(self, simulation, name):
        super().__init__(simulation, name)
        self._history, self._outbox = simulation.history, simulation.outbox
        self._requests = WorkflowRequests("http://unused", "", TlsFiles(), TIMEOUT_S)
        self._requests._nodes = self.client._transport._requests
        self._requests._nodes._timeout_s = TIMEOUT_S

    async def run(self):
        relay = outbox.Relay(self.simulation.shop.connect, headers={}, timeout_s=TIMEOUT_S, poll_s=0.1)
        delivery = Delivery(TIMEOUT_S, relay._brokers, relay._credentials)
        delivery._transports["workflow"] = self
        delivery.workflow_requests = lambda: self._requests
        delivery.has_workflow_transport.set()
        thread, never = _ThisThread(), asyncio.get_running_loop().create_future()
        await asyncio.gather(
            relay._work(delivery, thread, never), relay._resend_after_restores(delivery, thread)
        )

    async def deliver(self, message):
        history, request = self._history, json.loads(message.payload)
        gid, is_start = request["gid"], message.url.startswith(START_URL)
        what = f"the start of {gid}" if is_start else f"{request['name']}{request['data']} to {gid}"
        history.note(f"{self.name} delivers {what}")
        if ROLLED_BACK in (gid, request.get("name")):
            history.fail("outbox", f"{what} is delivered, although it was rolled back")
            await asyncio.Event().wait()
        if not (is_start or history.records[gid].status or gid in history.rewound):
            history.fail("overtaken", f"{what} is delivered before the start")
        await self._meet_fault()
        cluster, result = self.simulation.cluster, await self._requests.deliver(message)
        if cluster is self.simulation.cluster and not cluster.is_replaced and gid not in history.rewound:
            if "HTTP 4" in result.reason and (is_start or history.records[gid].status == "submitted"):
                history.fail("rejected", f"{what} gets: {result.reason}")
            elif result.kind is ResultKind.SUCCEEDED and not is_start:
                history.accepted.setdefault((gid, request["name"], int(request["data"])), now())
        await self._meet_fault()
        return result

    async def _meet_fault(self):
        random, simulation = self._outbox.random, self.simulation
        if not (self._outbox.faults_left and random.random() < 0.25):
            return
        self._outbox.faults_left -= 1
        fault = random.choice(("crashes", "is paused", "is cut off", "has a bad network"))
        seconds = random.uniform(0.1, 4)
        self._history.note(f"{self.name} {fault}")
        simulation.counts["relay faults"] += 1
        loop, outside = asyncio.get_running_loop(), self._history.context
        if fault == "crashes":
            self.kill()
            outside.copy().run(loop.call_later, seconds / 4, simulation.start_relay)
        elif fault == "is paused":
            self.pause()
            outside.copy().run(loop.call_later, seconds, self.resume)
        elif fault == "is cut off":
            self.cut_off_until = now() + seconds
        else:
            self.lossy_until = now() + seconds
        await asyncio.sleep(0)


class _ThisThread(Executor):
    def submit(self, function, /, *arguments):
        future = Future()
        future.set_result(function(*arguments))
        return future
