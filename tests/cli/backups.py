"""Backup files for the commands that read them."""

import asyncio
from contextlib import closing
from pathlib import Path

from kvstore.commands import CommandKind, encode_command
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.store import Store
from raft import Command


def snapshot_file(
    path: Path, keys: int = 3, *, time_ms: int = 1, ack_policy: str | None = None, labels: str = ""
) -> Path:
    with closing(Store(str(path / "store"))) as store:
        for index in range(1, keys + 1):
            put = PutRequest(key=b"k%d" % index, value=b"v")
            store.apply([Command(index, 1, encode_command(CommandKind.PUT, put.SerializeToString()))], index)

        async def taken() -> bytes:
            return b"".join(
                [piece async for piece in store.backup(1, 1, time_ms, ack_policy=ack_policy, labels=labels)]
            )

        file = path / "backup.snap"
        file.write_bytes(asyncio.run(taken()))
    return file
