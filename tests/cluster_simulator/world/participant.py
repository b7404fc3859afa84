"""A service that takes part in transactions, and records every call. The path chooses what it does:

/done      succeeds at once
/slow      takes a while. The first attempt may fail, or outlast the coordinator's timeout
/refused   refuses
/ongoing   never finishes
/check     answers the check-back of a message, with the real barrier
"""

import asyncio
import math
import random
import sqlite3
from collections import defaultdict
from dataclasses import dataclass

from kvstore.server.ports.http import StoreHttpServer
from ngrpc.http_server.messages import Response
from quorumlog import Barrier, create_table
from quorumlog_server.monitoring.monitor import listening
from tests.cluster_simulator.world.loop import now_s


@dataclass
class Call:
    branch: str
    op: str
    epoch: int
    attempt: int
    """Both are 0 if the initiator has made the call."""
    body: bytes
    arrived_s: float
    status: int = 0
    answered_s: float = math.inf

    def __str__(self):
        attempt = f"attempt {self.attempt} of epoch {self.epoch}"
        return f"{self.op} {self.branch} at {self.arrived_s:.3f} ({attempt}, status {self.status})"


class Participant:
    def __init__(self, world):
        self.url, self._database = f"http://{world.clients.address}:8000", world.root / "service.db"
        self.calls = defaultdict(list)
        """By transaction, in the order of their arrival."""
        create_table(self.connect)
        world.spawn(self._serve())

    def connect(self):
        return sqlite3.connect(self._database)

    async def _serve(self):
        with listening(StoreHttpServer(self._answer), [self.url], None):
            await asyncio.Event().wait()

    async def _answer(self, request):
        query = {name: value for name, [value] in request.parameters().items()}
        epoch, attempt = (int(request.headers.get(f"x-quorumlog-{each}", 0)) for each in ("epoch", "attempt"))
        call = Call(query["branch_id"], query["op"], epoch, attempt, request.body, now_s())
        self.calls[query["gid"]].append(call)
        call.status = await self._status(request.path, query, attempt)
        call.answered_s = now_s()
        return Response(b"{}", call.status)

    async def _status(self, path, query, attempt):
        if path == "/check":
            return 200 if Barrier.from_query(query).was_committed(self.connect) else 409
        if path == "/slow":
            dice = random.random() if attempt <= 1 else 1
            await asyncio.sleep(4 if dice < 0.1 else random.uniform(0, 1.5))
            return 500 if dice < 0.2 else 200
        return {"/done": 200, "/refused": 409, "/ongoing": 425}[path]
