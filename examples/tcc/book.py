"""Book a seat with TCC.

Try holds the seat and blocks the money. Confirm sells the seat and charges the card. Cancel releases both.

python book.py SEAT EUROS
"""

import asyncio
import sys

from quorumlog import Coordinator, RolledBack

SEATS = "http://127.0.0.1:8083"
CARD = "http://127.0.0.1:8084"


async def book(seat: str, euros: int) -> None:
    async with Coordinator() as coordinator, coordinator.tcc() as tries:
        await tries.call(f"{SEATS}/hold", f"{SEATS}/sell", f"{SEATS}/release", seat)
        await tries.call(f"{CARD}/block", f"{CARD}/charge", f"{CARD}/unblock", euros)


try:
    asyncio.run(book(sys.argv[1], int(sys.argv[2])))
    print("booked")
except RolledBack as error:
    print(error)
