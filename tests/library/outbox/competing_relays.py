"""Delivers one outbox with several relays at once."""

from contextlib import AsyncExitStack

from tests.library.outbox.consumer import Consumer
from tests.support.outbox_producer import Producer, until


async def deliver_with_four_relays(producer: Producer, consumer: Consumer) -> None:
    """Check that no request is made twice."""
    for key in range(8):
        producer.add(f"{consumer.url}/do", range(key * 100, key * 100 + 10), key=f"k{key}")
    async with AsyncExitStack() as relays:
        for _ in range(4):
            await relays.enter_async_context(producer.relay())
        await until(producer.is_done)
    effects = consumer.effects()
    for key in range(8):
        mine = [effect for effect in effects if effect // 100 == key]
        assert mine == list(range(key * 100, key * 100 + 10))
    assert len(consumer.requests) == len(effects) == 80
    assert set(producer.states()) == {"sent"}
