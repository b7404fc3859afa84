"""A shop for the page to show: `shop.py URLS HOST [WORKFLOWS]`.

It is a worker that claims to run on HOST. First it starts so many workflows, in all states that a real shop
has. The carrier of the order `order-1003` has a bug, so that one keeps failing.
"""

import asyncio
import socket
import sys

from quorumlog import Refused, Retry, Run, Schedule, Workflows

URLS, HOST, *COUNT = sys.argv[1:]
socket.gethostname = lambda: HOST
flows = Workflows("shop", URLS)

DAY_S = 86_400
TARIFFS = {"DE": 490, "FR": 690}


async def reserve_stock(item: str, quantity: int) -> dict:
    if quantity > 20:
        raise Refused(f"only 20 of {item} are in stock")
    return {"warehouse": "Leipzig", "reserved": quantity}


async def release_stock(item: str, quantity: int) -> None:
    pass


async def charge_card(order_id: str, cents: int) -> dict:
    return {"payment": f"pay-{order_id}", "cents": cents}


async def refund(order_id: str, cents: int) -> None:
    pass


async def buy_label(country: str) -> dict:
    return {"carrier": "DHL", "cents": TARIFFS[country]}


async def send_mail(template: str) -> str:
    return f"sent {template}"


@flows.workflow
async def invoice(run: Run, cents: int) -> str:
    await run.step(send_mail, "invoice")
    return f"{run.id}.pdf"


@flows.workflow
async def order(run: Run, item: str, quantity: int, country: str) -> dict:
    await run.step(reserve_stock, item, quantity, undo=release_stock)
    if quantity > 10:
        await run.event("approval", timeout_s=3 * DAY_S)
    await run.step(charge_card, run.id, 1250 * quantity, undo=refund)
    await run.step(invoice.run, f"{run.id}-invoice", 1250 * quantity)
    await run.set_progress({"stage": "shipping"})
    label = await run.step(buy_label, country, retry=Retry(first_s=0.5, max_s=5))
    await run.step(send_mail, "shipped")
    return label


@flows.workflow
async def subscription(run: Run, plan: str) -> None:
    await run.step(charge_card, run.id, 900)
    await run.sleep(30 * DAY_S)


@flows.workflow(at_once=1)
async def export(run: Run) -> None:
    await run.sleep(3600)


async def start(number: int) -> None:
    """Most of a large number are subscriptions, which sleep."""
    orders = {0: ("tea", 2, "DE"), 1: ("mugs", 12, "FR"), 2: ("pots", 50, "DE"), 3: ("tea", 4, "CH")}
    if number < 4:
        await order.start(f"order-{1000 + number}", *orders[number])
    elif number % 100 < 2 or number == 4:
        await order.start(f"order-{1000 + number}", *orders[number % 2])
    elif number % 500 in (5, 6):
        await export.start(f"export-{number}")
    else:
        await subscription.start(f"subscription-{number}", "monthly")


async def main() -> None:
    async with flows:
        numbers = range(int(COUNT[0]) if COUNT else 0)[::-1]  # the orders are the newest
        for first in range(0, len(numbers), 100):
            await asyncio.gather(*map(start, numbers[first : first + 100]))
        await export.schedule("nightly-export", Schedule("30 3 * * *"))
        print("started", flush=True)
        await asyncio.Event().wait()


asyncio.run(main())
