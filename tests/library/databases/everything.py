"""Uses each feature of the library that needs a database."""

from functools import partial
from typing import Any

import pytest

from quorumlog import Refused, forget, outbox, outcomes, reservations
from quorumlog._protocol.answers import CONFLICT
from quorumlog.databases.drivers import completed
from quorumlog.reservations import Column
from quorumlog.responses import answer_reservation
from tests.library.databases.drivers import TAKE, Way
from tests.library.databases.shop import refuse
from tests.support.outbox_producer import until
from tests.support.ports import free_port

ANSWER = 'a "quoted" back\\slash, it\'s 100 % € \N{GRINNING FACE}'
GID = "g'\\\"%s:?"


async def use_everything(way: Way, source: Any) -> None:
    """Use a barrier, the outbox, a relay and reservations."""
    url = f"http://127.0.0.1:{free_port()}/nobody"
    for create_table in (outbox.create_table, reservations.create_table):
        await completed(create_table(source))
    for _ in range(2):
        assert await way.call(source, TAKE, partial(outbox.add, url=url), gid=GID, answer=ANSWER) == ANSWER
        with pytest.raises(Refused, match="sold out"):
            await way.call(source, TAKE, refuse, gid="refused")
    [outcome] = await completed(outcomes(source, GID))
    assert (outcome.gid, outcome.state, outcome.answer, way.euros()) == (GID, "done", ANSWER, 70)
    assert await completed(forget(source)) == 0

    async with outbox.Relay(source, poll_s=0.01):
        await until(lambda: way.count("quorumlog_outbox WHERE failures > 0"))
    assert [message.url for message in (await completed(outbox.status(source))).stuck] == [url]

    column = Column("wallet", key="owner", column="euros", reserved_s=600)
    for op, euros in (("reserve", 60), ("try", 60), ("cancel", 70)):
        query = {"gid": "t", "trans_type": "tcc", "branch_id": "01", "op": op}
        payload = b'{"key": "ann", "amount": 10, "reservation": "cart"}'
        response = await completed(answer_reservation(source, column, query, payload))
        assert (response.status, way.euros()) == (200, euros)
    response = await completed(answer_reservation(source, column, query | {"op": "confirm"}, payload))
    assert (response.status, CONFLICT in response.body) == (409, True)
