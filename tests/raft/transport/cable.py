"""A TCP connection between two members that a test can interrupt."""

import asyncio

from tests.support.relay import Relay, Splice


class Cable(Relay):
    """Can be closed, which both sides notice, or silently stop, which they do not."""

    def __init__(self, target_port: int) -> None:
        super().__init__(target_port)
        self.open = asyncio.Event()
        self.open.set()

    async def __aenter__(self) -> Cable:
        await super().__aenter__()
        return self

    async def hold(self, splice: Splice, data: bytes, *, is_outward: bool) -> None:
        await self.open.wait()
