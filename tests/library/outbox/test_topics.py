"""Messages to topics, with the real coordinator."""

import socket
from pathlib import Path
from urllib.parse import urlsplit

import aiohttp
import pytest

from quorumlog.transactions import to_payload
from tests.library.outbox.consumer import Consumer
from tests.library.outbox.network import Endpoints, Proxy
from tests.support.outbox_producer import Producer, largest_payload, until


async def subscribe(url: str, *subscribers: str) -> None:
    async with aiohttp.ClientSession() as session:
        for subscriber in subscribers:
            params = {"topic": "orders", "url": subscriber, "remark": ""}
            async with session.get(f"{url}/api/dtmsvr/subscribe", params=params) as response:
                assert response.status == 200


async def test_all_subscribers_get_a_message_before_the_next_one(
    producer: Producer, tmp_path: Path, url: str
) -> None:
    first, second = (Consumer(tmp_path / f"{name}.db") for name in ("first", "second"))
    async with first.serve() as first_url, second.serve() as second_url:
        producer.add("topic://orders", [1, 2, 3], key="k")
        async with producer.relay(coordinator=url):
            await until(lambda: producer.status().stuck)
        assert "nobody subscribes to the topic 'orders'" in producer.status().stuck[0].reason
        await subscribe(url, f"{first_url}/do", f"{second_url}/do")
        async with producer.relay(coordinator=url):
            await until(producer.is_done)
    assert first.effects() == second.effects() == [1, 2, 3]


async def test_two_subscribers_in_one_database(producer: Producer, tmp_path: Path, url: str) -> None:
    consumer = Consumer(tmp_path / "consumer.db")
    async with consumer.serve(), producer.relay(coordinator=url):
        await subscribe(url, f"{consumer.url}/do", f"{consumer.url}/reverse")
        producer.add("topic://orders", [1])
        await until(producer.is_done)
    assert consumer.effects() == consumer.effects("reversed") == [1]


async def test_a_payload_arrives_as_it_is_stored(producer: Producer, endpoints: Endpoints, url: str) -> None:
    payload = '{"price":0.10000000000000000001,  "big": 1E2, "name": "é\\u00e9"}'
    await subscribe(url, f"{endpoints.url}/do")
    producer.store(["topic://orders"], payload=payload)
    async with producer.relay(coordinator=url):
        await until(producer.is_done)
    assert endpoints.bodies("/do") == [payload]


@pytest.mark.slow
@pytest.mark.parametrize("character", ["x", '"', "é"])
async def test_add_refuses_exactly_what_the_coordinator_refuses(
    producer: Producer, endpoints: Endpoints, url: str, character: str
) -> None:
    await subscribe(url, f"{endpoints.url}/do")
    largest = largest_payload("topic://orders", character)
    producer.add("topic://orders", [largest])
    producer.store(["topic://orders"], payload=to_payload(largest + character))
    async with producer.relay(coordinator=url):
        await until(lambda: producer.states()[0] == "sent" and producer.status().stuck)
    assert endpoints.bodies("/do") == [to_payload(largest)]


@pytest.mark.slow
async def test_a_coordinator_that_is_down_cut_off_or_silent(
    producer: Producer, endpoints: Endpoints, url: str
) -> None:
    await subscribe(url, f"{endpoints.url}/do")
    async with Proxy(urlsplit(url).port) as proxy:
        proxy.is_down = True
        producer.add("topic://orders", [1])
        async with producer.relay(coordinator=f"http://127.0.0.1:{proxy.port}", timeout_s=1):
            await until(lambda: producer.status().stuck)
            proxy.is_down = False
            for number, fault in enumerate((proxy.abort, proxy.black_hole), 2):
                await until(producer.is_done)
                fault()
                producer.add("topic://orders", [number])
            await until(producer.is_done)
    assert endpoints.bodies("/do") == ["1", "2", "3"]


@pytest.mark.slow
async def test_a_first_node_that_hangs(producer: Producer, endpoints: Endpoints, url: str) -> None:
    await subscribe(url, f"{endpoints.url}/do")
    producer.add("topic://orders", [1])
    with socket.create_server(("127.0.0.1", 0)) as silent:
        nodes = f"http://127.0.0.1:{silent.getsockname()[1]},{url}"
        async with producer.relay(coordinator=nodes, timeout_s=1):
            await until(producer.is_done)
