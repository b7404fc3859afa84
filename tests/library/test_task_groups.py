"""A refusal is a refusal inside a task group too. Steps and consumers have their tests in their folders."""

import asyncio
import sqlite3
from functools import partial
from pathlib import Path

import pytest
from fastapi import FastAPI, HTTPException
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.pool import NullPool

from quorumlog import Refused, fastapi_participant
from tests.library.bank import START, Bank
from tests.library.web import Request, ask_asgi


async def fail_in_tasks(*errors: Exception) -> None:
    async def fail(error: Exception) -> None:
        raise error

    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.sleep(60))
        for error in errors:
            group.create_task(fail(error))


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize(
    ("errors", "status"),
    [
        ([Refused("sold out")], 409),
        ([HTTPException(409, "sold out")], 409),
        ([Refused("sold out"), HTTPException(409)], 409),
        ([ExceptionGroup("inner", [Refused("sold out")]), Refused("later")], 409),
        ([Refused("sold out"), OSError()], 500),
    ],
)
def test_a_participant(tmp_path: Path, errors: list[Exception], status: int) -> None:
    bank, app = Bank(partial(sqlite3.connect, tmp_path / "bank.db")), FastAPI()

    @app.post("/take")
    @fastapi_participant(create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/bank.db", poolclass=NullPool))
    async def take(connection, payload) -> None:
        await connection.execute(text("UPDATE account SET balance = 0"))
        await fail_in_tasks(*errors)

    request = Request("POST", "/take", "gid=g&trans_type=saga&branch_id=01&op=action", b"1")
    reply = ask_asgi(app, request, {"content-type": "application/json"})
    assert (reply[0], bank.balance()) == (status, START)
    assert bank.call("action") == ("no: sold out" if status == 409 else "answers 1")
