"""A service that takes part in transactions. A call to /done succeeds, one to /refused does not, and one to
/flaky is slow and may have to be retried."""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict

from kvstore.server.http import StoreHttpServer
from ngrpc.http_messages import Response
from quorumlog_server.monitoring.monitor import listening


class Participant:
    def __init__(self, world):
        self.url = f"http://{world.clients.address}:8000"
        self.steps = defaultdict(set)
        """By transaction and operation: the branches for which that has taken effect."""
        world.spawn(self._serve())

    async def _serve(self):
        with listening(StoreHttpServer(self._answer), [self.url], None):
            await asyncio.Event().wait()

    async def _answer(self, request):
        if request.path == "/refused":
            return Response(b"{}", 409)
        if request.path == "/flaky":
            await asyncio.sleep(random.uniform(0, 2))
            if random.random() < 0.2:
                return Response(b"{}", 500)
        [gid], [op], [branch] = map(request.parameters().get, ("gid", "op", "branch_id"))
        self.steps[gid, op].add(branch)
        return Response(b"{}")
