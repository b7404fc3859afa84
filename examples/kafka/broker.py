"""A stand-in for Kafka on port 9092: the mock broker inside librdkafka, which keeps records only in memory.

The mock chooses its own port. So this program forwards the first connection of each client, on which the
client learns that port.
"""

import asyncio
from contextlib import closing, suppress

from confluent_kafka import Producer

mock = Producer({"test.mock.num.brokers": 1, "log_level": 0})
[broker] = mock.list_topics(timeout=30).brokers.values()
mock.produce("orders", '{"id": 1, "yuan": 6}', headers={"message-id": "order-1"})  # which creates the topic
mock.flush()


async def copy(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
    with closing(target), suppress(ConnectionError):
        while data := await source.read(65_536):
            target.write(data)
            await target.drain()


async def forward(from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
    from_broker, to_broker = await asyncio.open_connection(broker.host, broker.port)
    await asyncio.gather(copy(from_client, to_broker), copy(from_broker, to_client))


async def main() -> None:
    server = await asyncio.start_server(forward, "127.0.0.1", port=9092)
    await server.serve_forever()


asyncio.run(main())
