"""Send random requests to a cluster, and record them with their responses for `quorumlog check-history`.

    python docs/examples/record_history.py history.jsonl 127.0.0.1:2379,127.0.0.1:2389 --seconds 20

The store need not be empty, because its content is recorded first. But nobody else may write meanwhile. Cut,
kill and pause members while this runs. Ctrl-C ends it early and leaves a valid history.
"""

import argparse
import asyncio
import random
import re
import secrets
import sys
import time
from pathlib import Path

from kvstore.checking import history as h
from kvstore.checking.changes import Change
from kvstore.checking.history_file import HistoryWriter
from kvstore.client import Client, ClientError, KeyValue, prefix_range

PREFIX = b"key-"
KEYS = [PREFIX + b"%d" % i for i in range(8)]
TTL_S = 2
THINK_TIME_S = 0.01
TIMEOUT_S = 2.0
REVISION = re.compile(r"revision (\d+)\)$")
"""Matches the revision in the error message of a write that was applied despite the error."""


class Recorder:
    """Numbers the calls, and records them with their answers."""

    def __init__(self, writer: HistoryWriter, clients: int) -> None:
        self._writer = writer
        self._calls = 0
        self._run = secrets.token_hex(4)
        """Part of every value, so that no two runs write the same."""
        self.clients = clients
        self._leases: list[int] = []
        """The two newest leases. Older ones are no longer renewed, so they expire during the run."""

    async def run(self, process: int, endpoint: str, until_s: float) -> None:
        """Run one client process. It makes one call at a time, and records each before it is made."""
        rng = random.Random(process)
        async with Client(endpoint, timeout_s=TIMEOUT_S) as client:
            while time.monotonic() < until_s:
                request = self._request(rng)
                call = h.Operation(self._number(), process, endpoint, request, time.monotonic_ns())
                self._writer.called(call)
                await make(client, call)
                self._writer.ended(call)
                if isinstance(call.result, h.LeaseResult):
                    self._leases = [*self._leases, call.result.lease][-2:]
                if call.outcome == "info":
                    # The call may still take effect. So the client continues as another process.
                    process, self.clients = self.clients, self.clients + 1
                await asyncio.sleep(THINK_TIME_S)

    def _number(self) -> int:
        self._calls += 1
        return self._calls

    def _request(self, rng: random.Random) -> h.Request:
        key, dice = rng.choice(KEYS), rng.random()
        if dice < 0.01 or not self._leases:
            return h.Grant(TTL_S)
        if dice < 0.02:
            return h.Renew(rng.choice(self._leases))
        if dice < 0.5:
            value = f"value-{self._run}-{self._calls}".encode()  # no other call writes this
            return h.Put(key, value, lease=rng.choice([0, 0, 0, *self._leases]))
        return h.Delete(key) if dice < 0.6 else h.Range(key)

    async def watch(self, endpoints: list[str], revision: int) -> None:
        """Record the events of a watch from `revision` on, with one record for each revision."""
        low, end = prefix_range(PREFIX)
        number, request = self._number(), h.Watch(low, end, revision)
        changes: list[Change] = []
        async with Client(endpoints) as client:
            async for event in client.watch(low, end, start_revision=revision):
                kv = event.kv
                value = kv.value if event.kind == "PUT" else None
                changes.append(
                    Change(event.revision, kv.key, value, kv.create_revision, kv.version, kv.lease)
                )
                if not event.has_more:
                    now_ns, told = time.monotonic_ns(), h.Events(tuple(changes))
                    self._writer.told(
                        h.Operation(number, number, "", request, now_ns, now_ns, "ok", event.revision, told)
                    )
                    changes.clear()


async def make(client: Client, call: h.Operation) -> None:
    """Make the call and record its outcome."""
    request = call.request
    try:
        if isinstance(request, h.Put):
            put = await client.put(request.key, request.value, lease=request.lease)
            call.revision, call.result = put.header.revision, h.PutResult()
        elif isinstance(request, h.Delete):
            gone = await client.delete(request.key)
            call.revision, call.result = gone.header.revision, h.DeleteResult(gone.deleted)
        elif isinstance(request, h.Grant):
            call.result = h.LeaseResult(await client.lease_grant(request.ttl_s), request.ttl_s)
        elif isinstance(request, h.Renew):
            call.result = h.LeaseResult(request.lease, await client.lease_keep_alive(request.lease))
        else:
            assert isinstance(request, h.Range)
            found = await client.range(request.key)
            call.revision, call.result = found.header.revision, h.RangeResult(tuple(map(kv_from, found.kvs)))
    except ClientError as error:
        call.error = f"{error.code}: {error.message}"
        told = REVISION.search(error.message) if error.applied == "yes" else None
        if told is not None and isinstance(request, h.Put):
            # The write is committed, but the ack policy was not met. Record it as `ok`, so that its loss
            # would be detected. A put's response is empty. A delete's is lost, so a delete stays `info`.
            call.outcome, call.revision, call.result = "ok", int(told[1]), h.PutResult()
            call.return_ns = time.monotonic_ns()
            return
        # Only a call that certainly changed nothing has failed. A read never changes anything.
        if error.applied != "no":
            call.gave_up_ns = time.monotonic_ns()
            return
        call.outcome = "fail"
    else:
        call.outcome = "ok"
    call.return_ns = time.monotonic_ns()


def kv_from(kv: KeyValue) -> h.Kv:
    return h.Kv(kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)


async def read_all(endpoints: list[str]) -> tuple[int, dict[bytes, h.Kv]]:
    """Return the store's revision, and all keys of that revision."""
    revision, kvs = 0, {}
    async with Client(endpoints, timeout_s=TIMEOUT_S) as client:
        async for page in client.range_pages(b"\0", b"\0"):
            revision = revision or page.header.revision
            for kv in page.kvs:
                kvs[kv.key] = kv_from(kv)
    return revision, kvs


async def record(path: Path, endpoints: list[str], seconds: float, clients_each: int = 2) -> None:
    homes = [endpoint for endpoint in endpoints for _ in range(clients_each)]
    revision, initial = await read_all(endpoints)
    until_s = time.monotonic() + seconds
    with path.open("wb") as file:
        writer = HistoryWriter(file, first_revision=revision, initial=initial)
        recorder = Recorder(writer, len(homes))
        watching = asyncio.create_task(recorder.watch(endpoints, revision + 1))
        await asyncio.gather(*(recorder.run(i, home, until_s) for i, home in enumerate(homes)))
        watching.cancel()
        await asyncio.wait([watching])


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("file", type=Path)
    parser.add_argument("endpoints", help="HOST:PORT,HOST:PORT,...")
    parser.add_argument("--seconds", type=float, default=10.0)
    args = parser.parse_args()
    if not args.seconds > 0:
        parser.error("--seconds must be larger than 0")
    try:
        asyncio.run(record(args.file, args.endpoints.split(","), args.seconds))
    except KeyboardInterrupt:
        print(f"interrupted; what was recorded is in {args.file}", file=sys.stderr)
        return 130
    except ClientError as error:
        print(f"the store cannot be read, nothing was recorded: {error.message}", file=sys.stderr)
        return 3
    except (OSError, ValueError) as error:
        print(error, file=sys.stderr)
        return 2
    return 0


if __name__ == "__main__":
    sys.exit(main())
