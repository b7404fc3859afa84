"""Messages to topics, with the real coordinator."""

from __future__ import annotations

from pathlib import Path

import aiohttp

from kvstore import Store
from tests.coordinator.api.conftest import SETTINGS
from tests.coordinator.api.serving import ApiServer
from tests.coordinator.api.test_dtmcli import coordinator_on
from tests.library.outbox.consumer import Consumer
from tests.library.outbox.producer import Producer, until


async def test_all_subscribers_get_a_message_before_the_next_one(producer: Producer, tmp_path: Path) -> None:
    first, second = (Consumer(tmp_path / f"{name}.db") for name in ("first", "second"))
    store = Store(str(tmp_path / "store"))
    async with (
        first.serve() as first_url,
        second.serve() as second_url,
        coordinator_on(store) as coordinator,
        ApiServer(coordinator, SETTINGS) as api,
        aiohttp.ClientSession() as session,
    ):
        url = str(api.make_url("")).rstrip("/")
        producer.add("topic://orders", [1, 2, 3], key="k")
        async with producer.relay(coordinator=url):
            await until(lambda: producer.status().stuck)
        assert "nobody subscribes to the topic 'orders'" in producer.status().stuck[0].reason
        for subscriber in (first_url, second_url):
            params = {"topic": "orders", "url": f"{subscriber}/do", "remark": ""}
            async with session.get(f"{url}/api/dtmsvr/subscribe", params=params) as response:
                assert response.status == 200
        async with producer.relay(coordinator=url):
            await until(producer.is_done)
    store.close()
    assert first.effects() == second.effects() == [1, 2, 3]
