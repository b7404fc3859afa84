"""What RabbitMQ sends ahead takes a limited amount of memory."""

import tempfile
import tracemalloc
from types import SimpleNamespace

from quorumlog.outbox.brokers import rabbitmq_reader
from quorumlog.outbox.brokers.rabbitmq_reader import PrefetchQueue


def message(tag):
    delivery, header = SimpleNamespace(delivery_tag=tag), SimpleNamespace(properties=None)
    return SimpleNamespace(delivery=delivery, header=header, body=bytes([tag]) * 100_000)


async def test_bodies_beyond_the_limit_wait_outside_memory(monkeypatch):
    monkeypatch.setattr(rabbitmq_reader, "PREFETCH_BYTES_MAX", 250_000)
    queue = PrefetchQueue()
    tracemalloc.start()
    try:
        for tag in range(30):
            await queue.put(message(tag))
        held, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert [await queue.get() for _ in range(20)] == [(tag, None, message(tag).body) for tag in range(20)]
    queue.close()
    assert held < 1_500_000


async def test_no_message_is_lost_without_a_temporary_directory(monkeypatch, tmp_path):
    monkeypatch.setattr(rabbitmq_reader, "PREFETCH_BYTES_MAX", 0)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    queue = PrefetchQueue()
    await queue.put(message(1))
    assert (await queue.get()).body == message(1).body
