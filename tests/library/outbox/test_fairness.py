"""No backlog and no dead destination delays other messages. Attempts here never time out."""

import socket
import threading
from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import Any

import pytest

from quorumlog.outbox.relay import fairness, scanner
from quorumlog.outbox.relay.fairness import Candidate, FairQueue
from tests.library.outbox.network import Endpoints
from tests.support.outbox_producer import Producer, until


def letters(number: int) -> str:
    return str(number).translate(str.maketrans("0123456789", "abcdefghij"))


@pytest.fixture
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a few hundred rows more than a page, and more than the queue holds."""
    monkeypatch.setattr(scanner, "PAGE_ROWS", 20)
    monkeypatch.setattr(fairness, "WAITING_PER_DELIVERY", 2)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    "hanging",
    [
        lambda n: "http://dead/do",
        lambda n: f"http://dead/do?order={n}",
        lambda n: f"http://dead/{letters(n)}/{letters(n)}/do",
        lambda n: f"http://dead{n // 1000}/orders/{n}",
        lambda n: f"http://dead{n % 100}/do",
        lambda n: f"rabbitmq://shop/{letters(n)}",
        lambda n: f"kafka://topic-{n}",
        lambda n: "http://shop/api/slow",
        lambda n: f"http://shop/api/slow?order={n}",
        lambda n: f"http://shop/api/orders/{n}/ship",
        lambda n: f"http://shop/api/users/{letters(n)}",
        lambda n: f"http://shop/api/mail/{n % 3 + 2}",
    ],
    ids=lambda hanging: hanging(1234),
)
def test_destinations_that_hang_leave_a_slot(hanging: Callable[[int], str]) -> None:
    queue = FairQueue()
    for number in range(10_000):
        queue.put(Candidate(number, 0, hanging(number), False))
        if number % 1000 == 999:
            queue.take()
    healthy = Candidate(-1, 0, "http://shop/api/mail/1", False)
    queue.put(healthy)
    assert queue.take() == [healthy]


def test_retries_do_not_hold_up_a_new_message_to_the_same_url() -> None:
    queue = FairQueue()
    for number in range(5_000):
        queue.put(Candidate(number, 0, "http://shop/do", number < 4_999))
    assert 4_999 in [each.number for each in queue.take()]


@pytest.mark.slow
def test_the_queue_is_bounded_and_gives_out_what_it_has_once() -> None:
    queue, numbers = FairQueue(), range(40_000)
    for number in numbers:
        queue.put(Candidate(number, 0, f"http://host{number % 300}/{number % 7}", False))
    kept, given = [number for number in numbers if number in queue], []
    assert len(kept) <= 256 * 128
    while taken := queue.take():
        assert len(taken) <= 256
        for each in taken:
            given.append(each.number)
            queue.release(each.number)
    assert sorted(given) == kept


@pytest.mark.sampled(cases=1)
@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize(
    ("path", "keys"),
    [("/hang", 0), ("/hang", 1), ("/hang", 10), ("/hang/{}", 0), ("/hang?order={}", 1000)],
)
async def test_a_message_amid_a_backlog(
    producer: Producer, endpoints: Endpoints, path: str, keys: int
) -> None:
    """One message is in the middle of the table at the start, and one is added later."""

    def add_backlog() -> None:
        urls = (endpoints.url + path.format(number) for number in range(150))
        producer.store(urls, lambda index: f"k{index % keys}" if keys else "")

    add_backlog()
    producer.add(f"{endpoints.url}/mail", [1], key="k5-")
    add_backlog()
    async with producer.relay(timeout_s=600):
        try:
            await until(lambda: endpoints.bodies("/mail"))
            producer.add(f"{endpoints.url}/mail", [2])
            await until(lambda: endpoints.bodies("/mail") == ["1", "2"])
        finally:
            endpoints.release.set()


@pytest.mark.slow
async def test_several_hosts_that_hang(producer: Producer, endpoints: Endpoints) -> None:
    async with AsyncExitStack() as stack:
        hosts = [await stack.enter_async_context(Endpoints().serve()) for _ in range(5)]
        producer.store(f"{host.url}/hang/{number}" for host in hosts for number in range(40))
        await stack.enter_async_context(producer.relay(timeout_s=600))
        for host in hosts:
            stack.callback(host.release.set)
        await until(lambda: hosts[0].requests)
        producer.add(f"{endpoints.url}/mail", [1])
        await until(lambda: endpoints.requests)


async def test_names_whose_lookup_hangs(
    producer: Producer, endpoints: Endpoints, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The healthy name has two addresses, and only the second accepts connections."""
    release, look_up = threading.Event(), socket.getaddrinfo

    def answer(host: str, *args: Any, **kwargs: Any) -> Any:
        if host == "mail.invalid":
            return look_up("127.0.0.2", *args, **kwargs) + look_up("127.0.0.1", *args, **kwargs)
        release.wait()
        raise socket.gaierror

    monkeypatch.setattr(socket, "getaddrinfo", answer)
    producer.store(f"http://dead{number}.invalid/do" for number in range(40))
    producer.add(endpoints.url.replace("127.0.0.1", "mail.invalid"), [1])
    async with producer.relay():
        try:
            await until(lambda: endpoints.requests)
        finally:
            release.set()


async def test_a_busy_key_does_not_hide_another_message(producer: Producer, endpoints: Endpoints) -> None:
    producer.store([f"{endpoints.url}/archive"] * 3_000, lambda index: "ledger")
    producer.add(f"{endpoints.url}/mail", [1], key="mail")
    async with producer.relay(poll_s=600):
        await until(lambda: endpoints.bodies("/mail"))
    assert [request.path for request in endpoints.requests].index("/mail") < 100


@pytest.mark.slow
@pytest.mark.usefixtures("small_pages")
async def test_a_backlog_larger_than_the_queue_needs_no_poll_interval(
    producer: Producer, endpoints: Endpoints, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scanner, "PAUSE_FACTOR", 1e9)
    producer.store([f"{endpoints.url}/do"] * 200, lambda index: f"k{index % 50}")
    async with producer.relay(poll_s=600):
        await until(producer.is_done)
    arrived = list(map(int, endpoints.bodies("/do")))
    for key in range(50):
        assert [number for number in arrived if number % 50 == key] == list(range(key, 200, 50))
