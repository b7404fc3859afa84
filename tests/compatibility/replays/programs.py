"""Workflows as users write them, including common mistakes. Their journals are archived: change none.

Each calls `shop.pause`, where it is suspended or loses its worker, and then goes on or is cancelled.
"""

import asyncio
import os
import time
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from functools import partial
from uuid import uuid4

from pydantic import BaseModel

from quorumlog import Refused

IS_DEPLOYED = os.environ["CODE"] == "deployed"
TOKEN = uuid4().hex
PROGRAMS = {}


def program(function):
    PROGRAMS[function.__name__] = function
    return function


def like_a_set(*items):
    """Return items in an order that differs between processes."""
    return items if os.environ["PHASE"] == "begin" else items[::-1]


class Order(BaseModel):
    count: int
    express: bool = False
    if IS_DEPLOYED:
        gift_wrap: bool = False


@dataclass
class Quote:
    count: int
    if IS_DEPLOYED:
        currencies: list[str] = field(default_factory=lambda: ["EUR"])


async def get_quote() -> Quote:
    return Quote(3)


async def fetch(key) -> str:
    return f"content of {key}"


async def take_goods(run, shop, goods):
    def take(goods):
        shop.do(goods.count)

    await run.step(take, goods, undo=lambda goods: shop.undo(goods.count))
    await shop.pause(run)


@program
async def plain_steps(run, shop):
    await run.step(shop.do, Decimal("9.90"), undo=shop.undo)
    await run.transaction(shop.connect, lambda _: shop.do("row"), undo=lambda _: shop.undo("row"))
    await shop.pause(run)
    return await run.step(shop.do, "mail")


@program
async def caught_refusal(run, shop):
    def charge():
        raise Refused("no card")

    try:
        await run.step(charge)
    except Refused as refusal:
        await run.step(shop.do, str(refusal), undo=shop.undo)
    await shop.pause(run)


@program
async def clients_tokens_and_times(run, shop):
    def charge(client, token, at, euros):
        shop.do(euros)

    def refund(client, token, at, euros):
        shop.undo(euros)

    await asyncio.gather(*(run.step(charge, object(), TOKEN, time.time(), n, undo=refund) for n in (5, 5, 7)))
    await shop.pause(run)


@program
async def patch(run, shop):
    await run.step(shop.do, "before")
    await shop.pause(run)
    if IS_DEPLOYED and await run.patched("check"):
        await run.step(shop.do, "check")


@program
async def field_in_argument(run, shop):
    await take_goods(run, shop, Order(count=3))


@program
async def field_in_result(run, shop):
    await take_goods(run, shop, await run.step(get_quote))


@program
async def changed_price(run, shop):
    await run.step(shop.do, 30 if IS_DEPLOYED else 20, undo=shop.undo)
    await shop.pause(run)


@program
async def branches(run, shop):
    days = date(2026, 1, 1), date(2026, 1, 2)
    found = await run.gather(*(partial(lambda day, run: run.step(fetch, day), day) for day in days))
    await shop.pause(run)
    return found


@program
async def tasks_over_a_set(run, shop):
    keys = like_a_set("a.pdf", "b.pdf")
    found = await asyncio.gather(*(run.step(fetch, key) for key in keys))
    await shop.pause(run)
    return dict(zip(keys, found, strict=True))


@program
async def tasks_over_a_set_of_urls(run, shop):
    async def ping(url) -> str:
        return url

    urls = like_a_set("http://a/", "http://b/")
    found = await asyncio.gather(*(run.step(ping, url) for url in urls))
    await shop.pause(run)
    return [url == result for url, result in zip(urls, found, strict=True)]


@program
async def named_tasks_with_a_pooled_url(run, shop):
    pool = iter(like_a_set("http://a/", "http://b/"))

    async def connect(url) -> str:
        return url

    async def one(name) -> str:
        return name + " at " + await run.step(connect, next(pool))

    found = await asyncio.gather(one("x"), one("y"))
    await shop.pause(run)
    return found


@program
async def pooled_urls_alone(run, shop):
    async def connect(url) -> str:
        return url

    pool = iter(like_a_set("http://a/", "http://b/"))
    found = await asyncio.gather(run.step(connect, next(pool)), run.step(connect, next(pool)))
    await shop.pause(run)
    return found


@program
async def pooled_urls_with_names(run, shop):
    """The remedy for `pooled_urls_alone`, from the page on upgrading."""

    async def connect(url, name) -> str:
        return url

    pool = iter(like_a_set("http://a/", "http://b/"))
    found = await asyncio.gather(run.step(connect, next(pool), "x"), run.step(connect, next(pool), "y"))
    await shop.pause(run)
    return found


@program
async def uploads_to_pooled_mirrors(run, shop):
    pool = iter(like_a_set("http://a/", "http://b/"))

    async def connect(url) -> str:
        return url

    async def one(region, name) -> None:
        mirror = await run.step(connect, next(pool))
        await run.step(shop.do, f"{name} at {mirror[7]}", undo=shop.undo)

    await asyncio.gather(one("eu", "x"), one("eu", "y"))
    await shop.pause(run)


@program
async def tasks_across_a_token_rotation(run, shop):
    async def download(key, token) -> str:
        return key

    first_token = "old" if os.environ["PHASE"] == "begin" else "new"
    found = await asyncio.gather(run.step(download, "a.pdf", first_token), run.step(download, "b.pdf", "new"))
    await shop.pause(run)
    return found


@program
async def tasks_with_only_a_pooled_token(run, shop):
    async def log_in(token) -> str:
        return token.upper()

    found = await asyncio.gather(*(run.step(log_in, token) for token in like_a_set("a", "b")))
    await shop.pause(run)
    return found


@program
async def tasks_across_midnight(run, shop):
    today = 1 if os.environ["PHASE"] == "begin" else 2
    found = await asyncio.gather(*(run.step(fetch, date(2026, 3, today + n)) for n in range(3)))
    await shop.pause(run)
    return found


@program
async def tasks_with_only_a_pooled_client(run, shop):
    class Client:
        def __init__(self, host):
            self.host = host

    async def connect(client) -> str:
        return client.host

    found = await asyncio.gather(*(run.step(connect, Client(host)) for host in like_a_set("a", "b")))
    await shop.pause(run)
    return found


@program
async def step_changes_its_argument(run, shop):
    await run.step(lambda trip: trip.update(booking=7), {}, undo=shop.undo)
    await shop.pause(run)


@program
async def finished_child(run, shop):
    await run.step(shop.child.run, f"{run.id}-child", run.id, undo=lambda *_: shop.undo("step"))
    await shop.pause(run)


@program
async def running_child(run, shop):
    await run.step(shop.child.run, f"{run.id}-child", run.id, True, undo=lambda *_: shop.undo("step"))


@program
async def child_with_a_random_id(run, shop):
    # With `child.run`, 0.4.0 would suspend the parent only if the child happened to be slow.
    await shop.child.start(gid := str(uuid4()), run.id)
    await shop.child.result(gid)
    await shop.pause(run)


@program
async def id_of_an_earlier_round(run, shop):
    await run.step(shop.child.run, f"{run.id}-child", run.id)
    if not shop.round:
        await shop.pause(run)
        await run.continue_as_new(1)
