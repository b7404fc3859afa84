"""A process with gevent's monkey patching, such as a worker of gunicorn, embeds a member."""

from gevent import monkey

monkey.patch_all()
# ruff: noqa: E402

import asyncio

from tests.compatibility.replays.applications._bank import start


async def main():
    print("starting")
    node, _ = await start()
    print([await node.propose(["ann", 1], timeout_s=60) for _ in range(3)])
    await node.stop()


asyncio.run(main())
