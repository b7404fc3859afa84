"""Runs `IdleParticipant` as a program: it prints its port, and serves until standard input is closed."""

import asyncio
import sys

import uvloop

from quorumlog_cli.bench.idle_participant import IdleParticipant


async def main() -> None:
    loop = asyncio.get_running_loop()
    server = await loop.create_server(IdleParticipant, "127.0.0.1", 0)
    print(server.sockets[0].getsockname()[1], flush=True)
    await loop.run_in_executor(None, sys.stdin.read)


if __name__ == "__main__":
    uvloop.run(main())
