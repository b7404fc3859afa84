"""An initiator on grpcio that speaks DTM's protocol. Like DTM's clients, it repeats no request."""

import asyncio
import json
from base64 import b64decode, b64encode
from contextlib import asynccontextmanager
from itertools import count

import aiohttp
import grpc
from google.protobuf.wrappers_pb2 import BytesValue

from tests.support.grpc_protos import dtm, dtm_services

BINARY = b"\x00\xff\xfe\n\x80$\xed\xa0\x80"
PAYLOAD = BytesValue(value=BINARY).SerializeToString()


class WorkflowFailed(Exception):
    """Its argument is the reason."""


class Initiator:
    """Begins one transaction. Its methods take the names of the shop's methods, or URLs."""

    def __init__(self, address, channel, gid, shop, shop_channel):
        self.address, self.gid, self.shop = address, gid, shop
        self.stub = dtm_services.DtmStub(channel)
        self._shop_channel = shop_channel

    def request(self, kind, steps=None, payloads=(), *, custom=None, check_back="", **options):
        steps = steps and [{op: self.shop.url(name) for op, name in step.items()} for step in steps]
        return dtm.Request(
            id=self.gid,
            type=kind,
            steps=json.dumps(steps),
            payloads=payloads or [PAYLOAD] * len(steps or ()),
            custom=custom and json.dumps(custom),
            check_back=self.shop.url(check_back),
            options={"retry_interval": 1, **options},
        )

    def saga(self, *steps, **fields):
        """A step is an action, which Undo compensates, or an action and its compensation."""
        pairs = [(step, "Undo") if isinstance(step, str) else step for step in steps]
        return self.request("saga", [{"action": do, "compensate": undo} for do, undo in pairs], **fields)

    def message(self, action, **fields):
        return self.request("msg", [{"action": action}], **fields)

    async def call(self, method, kind, branch_id, op, payload=PAYLOAD, **more):
        """Call the shop directly, and return its response."""
        params = {"gid": self.gid, "trans_type": kind, "branch_id": branch_id, "op": op, **more}
        metadata = [(f"dtm-{name}", value) for name, value in {**params, "dtm": self.address}.items()]
        return await self._shop_channel.unary_unary(f"/trial.Shop/{method}")(payload, metadata=metadata)

    @asynccontextmanager
    async def two_phases(self, kind, **options):
        """Prepare a transaction, and submit it after the block, or abort it after an error."""
        request = self.request(kind, **options)
        await self.stub.Prepare(request)
        try:
            yield
        except grpc.aio.AioRpcError as error:
            request.reason = error.details()
            await self.stub.Abort(request)
            raise
        await self.stub.Submit(request)

    async def reserve(self, branch_id, method="Try", confirm="Confirm"):
        """Register a branch of TCC, and call its try."""
        urls = {"confirm": self.shop.url(confirm), "cancel": self.shop.url("Cancel")}
        await self.stub.RegisterBranch(
            dtm.Branch(id=self.gid, type="tcc", branch=branch_id, data=urls, payload=PAYLOAD)
        )
        await self.call(method, "tcc", branch_id, "try")

    async def workflow(self, data):
        """Start or resume a workflow that calls the methods named in `data`, and return its result."""
        custom = {"name": "flow", "data": b64encode(data).decode()}
        resume = f"{self.shop.address}/workflow.Workflow/Execute"
        request = self.request("workflow", custom=custom, check_back=resume, retry_interval=2)
        known = await self.stub.PrepareWorkflow(request)
        if known.state.status == "failed":
            raise WorkflowFailed(known.state.reason)
        if known.state.status == "succeed":
            return b64decode(known.state.result)
        recorded, result, done = {(step.branch, step.op): step for step in known.steps}, b"", []
        for number, method in zip(count(1), data.removesuffix(BINARY).decode().split()):
            step = await self._step(recorded, method, f"{number:02}", "action", result + BINARY)
            if step.status == "failed":
                for branch_id in reversed(done):
                    await self._step(recorded, "Undo", branch_id, "rollback", b"")
                request.extras.update(status="failed", rollback_reason=step.data.decode())
                await self.stub.Submit(request)
                raise WorkflowFailed(step.data.decode())
            result, done = step.data, [*done, step.branch]
        request.extras.update(status="succeed", result=b64encode(result).decode())
        await self.stub.Submit(request)
        return result

    async def _step(self, recorded, method, branch_id, op, payload):
        if (branch_id, op) in recorded:
            return recorded[branch_id, op]
        try:
            status, data = "succeed", await self.call(method, "workflow", branch_id, op, payload)
        except grpc.aio.AioRpcError as error:
            if error.code() is not grpc.StatusCode.ABORTED:
                raise
            status, data = "failed", error.details().encode()
        outcome = {"op": op, "status": status}
        await self.stub.RegisterBranch(
            dtm.Branch(id=self.gid, type="workflow", branch=branch_id, data=outcome, payload=data)
        )
        return dtm.Progresses.Step(branch=branch_id, op=op, status=status, data=data)

    async def query(self):
        url = f"http://{self.address}/api/dtmsvr/query?gid={self.gid}"
        async with aiohttp.request("GET", url) as response:
            return (await response.json())["transaction"]

    async def end(self):
        """Wait for the transaction's final status. Return it, followed by the calls that the shop has got."""
        async with asyncio.timeout(60):
            while (status := (await self.query())["status"]) not in ("succeed", "failed"):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        return f"{status} {self.shop.story()}".strip()
