"""How the commands `relay` and `consume` begin: they wait for the database, and check that it can work."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final, NamedTuple

from ..databases import Database, Source, WrongUse, transact
from ..databases.mistakes import is_setup_mistake
from ..databases.scopes import close_connections
from ..io import DaemonThread
from ..tables.creation import UnusableTable, may_be_missing
from ..tables.definitions import Table
from .connections import use_database
from .relay import Relay
from .relay.leases import check_table
from .throttled_log import ThrottledLog, first_line

RETRY_S: Final = 1.0


class Needs(NamedTuple):
    """What a relay or a consumer needs of its database."""

    tables: list[Table]
    async_driver: bool = False


async def check_and_run(relay: Relay, source: Source, needs: Needs, stopped: asyncio.Event) -> None:
    """Run a relay or a consumer once its database answers. Raises what a mistake in the set-up causes."""
    checking = asyncio.create_task(_until_usable(source, needs))
    stopping = asyncio.create_task(stopped.wait())
    await asyncio.wait([checking, stopping], return_when=asyncio.FIRST_COMPLETED)
    stopping.cancel()
    if not checking.cancel():
        checking.result()
        await relay.run(stopped)


async def _until_usable(source: Source, needs: Needs) -> None:
    thread, log = DaemonThread("outbox check"), ThrottledLog()
    try:
        while True:
            try:
                return await use_database(source, partial(transact, body=partial(_check, needs)), thread)
            except Exception as error:
                if is_setup_mistake(error):
                    raise
                log.warn(problem := first_line(error), "waiting for the outbox's database: %s", problem)
            await asyncio.sleep(RETRY_S)
    finally:
        thread.submit(close_connections)
        thread.shutdown()


async def _check(needs: Needs, database: Database) -> None:
    if needs.async_driver and not database.is_asynchronous:
        raise WrongUse("it is not asynchronous, so define the consumer's function with `def`")
    await database.limit_lock_waits()
    for table in needs.tables:
        try:
            await database.select(f"SELECT {', '.join(table.columns)} FROM {table.name} WHERE 1 = 0")  # noqa: S608
        except Exception as error:
            if not may_be_missing(database, error):
                raise
            reason = str(database.driver_error(error)).partition("\n")[0]
            raise UnusableTable(
                f"the table {table.name} cannot be read ({reason}). Check that SOURCE is the right database,"
                " and run its migrations: `python -m quorumlog tables` prints the DDL"
            ) from error
    await check_table(database)
