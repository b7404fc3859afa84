"""A second start gets the same answer from the record, from the tombstone, and from a barrier."""

import json
import sqlite3
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from itertools import count
from typing import Literal, NamedTuple

import pytest
from pydantic import BaseModel, Field

from coordinator.execution.removals import remove
from coordinator.storage import keys, records
from quorumlog import NeedsAttention, Rejected, Run, answer_call, create_table
from quorumlog._protocol import starts
from quorumlog._protocol.identity import Identity
from quorumlog.http import Reply
from quorumlog.workflows.calls.requests import Call
from tests.library.workflows.world import Process, World, running, virtually


@dataclass(frozen=True)
class Order:
    euros: int


@dataclass(frozen=True)
class NewOrder:
    euros: int
    coupon: str | None = None


@dataclass
class SaleOrder:
    euros: int
    coupon: str | None = "sale"


class Options(BaseModel):
    channels: list[str] = Field(default_factory=lambda: ["mail"])


class Model(BaseModel):
    euros: int = Field(alias="EUR")
    tags: list[str] = Field(default_factory=list)
    options: Options = Field(default_factory=Options)


class Row(NamedTuple):
    euros: int
    note: str = ""


@dataclass
class Traced:
    euros: int
    trace: str = field(default="", compare=False)


@dataclass
class Named(Traced):
    def __eq__(self, other):
        return vars(self) == vars(other)


@dataclass
class Mail:
    address: str = field(compare=False)


@dataclass
class Sms:
    number: str = field(compare=False)


@dataclass
class Numbered:
    number: int = field(default_factory=count().__next__)


@dataclass
class Charge:
    kind: Literal["charge"] = "charge"


@dataclass
class Refund:
    kind: Literal["refund"] = "refund"


@dataclass
class NewRefund(Refund):
    note: str = ""


def fields_of(annotation, *args, **kwargs) -> dict[str, str]:
    def pay(run, order, express=False, note=""): ...

    pay.__annotations__["order"] = annotation
    return Call.of(pay, "1", args, kwargs).fields()


def are_same(*both: dict[str, str]) -> bool:
    first, second = (Identity("", (each["fingerprint"], each.get("canonical_hash", ""))) for each in both)
    return first.has_same_content(second)


@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [
        ((int, 1, False), (int, 1), True),
        ((int, 1, True), (int, 1), False),
        ((float, 1.0), (float, 1), True),
        ((Decimal, Decimal("10.00")), (Decimal, Decimal("1E+1")), True),
        ((Decimal, Decimal(f"1.{1:040}")), (Decimal, Decimal(1)), False),
        ((str, "10.00"), (str, "10"), False),
        ((datetime, "2026-03-01T11:00:00+01:00"), (datetime, "2026-03-01T10:00:00Z"), True),
        ((Order, Order(1)), (Model, Model(EUR=1)), True),
        ((Order, Order(1)), (Model, Model(EUR=1, options=Options(channels=[]))), False),
        ((dict[int, set[Order]], {1: {Order(1)}}), (dict[int, set[NewOrder]], {1: {NewOrder(1)}}), True),
        ((tuple[int], (1,)), (Row, Row(1)), True),
        ((Traced, Traced(1, "a")), (Traced, Traced(1, "b")), True),
        ((Named, Named(1, "a")), (Named, Named(1, "b")), False),
        ((Mail | Sms, Mail("a")), (Mail | Sms, Sms("1")), False),
        ((Numbered, Numbered()), (Numbered, Numbered()), False),
        ((Charge | Refund, Charge()), (Charge | Refund, Refund()), False),
        ((Charge | Refund, Refund()), (Charge | NewRefund, NewRefund()), True),
    ],
)
def test_only_equal_arguments_share_a_hash(first: tuple, second: tuple, is_same: bool) -> None:
    assert are_same(fields_of(*first), fields_of(*second)) == is_same


@dataclass
class Stamped:
    euros: int
    stamp: int = field(default_factory=count().__next__, compare=False)


class ComparedStamp(Stamped):
    def __eq__(self, other):
        return vars(self) == vars(other)


def test_a_start_calls_no_factory_again() -> None:
    first = Stamped(1)
    assert are_same(fields_of(Stamped, first), fields_of(Order, Order(1)))
    assert not are_same(*(fields_of(ComparedStamp, ComparedStamp(1, stamp)) for stamp in (7, 8)))
    assert Stamped(1).stamp == first.stamp + 1


class Cause(BaseModel):
    event: Charge | Refund = Field(discriminator="kind")


@dataclass
class CausedCharge(Charge):
    cause: Cause = field(default_factory=lambda: Cause(event=Refund()), compare=False)


def test_an_uncompared_field_does_not_affect_the_form_of_the_others() -> None:
    assert len({fields_of(kind, kind())["canonical_hash"] for kind in (Charge, CausedCharge)}) == 1


def test_the_hashes_never_change() -> None:
    """The first two are those of release 0.7.0."""
    assert [*fields_of(NewOrder, NewOrder(30), note="a").values()][2:] == [
        "f659134ff340848adcef0b4391dd78ff",
        "7da072e4",
        "510c8e989e5e312ca8efe71beb4f9480",
        "1ee56c21",
    ]


async def purge(world: World) -> None:
    deps = world.coordinator.workflows.deps
    assert await remove(deps, [await records.read(deps.kv, "1")]) == 1


@pytest.fixture(params=["transaction", "post"])
def deliver(request, tmp_path, monkeypatch):
    """Return a function that deploys a workflow and runs it. Its result is the number of its payment."""
    numbers = count(1)

    def connect() -> sqlite3.Connection:
        connection = sqlite3.connect(tmp_path / "billing.db")
        connection.execute("PRAGMA synchronous = OFF")
        return connection

    def charge(*_) -> int:
        return next(numbers)

    async def answer(url: str, params, payload: str, timeout_s: float) -> Reply:
        return Reply(*answer_call(connect, lambda _, order: charge(), params, payload.encode())[:2])

    async def deliver(world: World, order: object, fingerprint: str | None = None) -> int | None:
        async def pay(run: Run, order) -> int:
            is_post = request.param == "post"
            return await (run.post("http://billing/", {}) if is_post else run.transaction(connect, charge))

        pay.__annotations__["order"] = type(order)
        async with running(world, pay) as flow:
            try:
                return await flow.run("1", order, fingerprint=fingerprint)
            except Rejected, NeedsAttention:
                return None

    create_table(connect)
    monkeypatch.setattr(Process, "_call_service", staticmethod(answer))
    return deliver


RETRIES = {
    "added field": ([Order(30)], [NewOrder(30)], 1),
    "removed field": ([NewOrder(30)], [Order(30)], 1),
    "changed default": ([NewOrder(30)], [SaleOrder(30, None)], 1),
    "equal number": ([Decimal("10.00")], [Decimal("10.0")], 1),
    "other value": ([Order(30)], [NewOrder(30, "sale")], None),
    "same fingerprint": ([NewOrder(30), "a"], [NewOrder(31), "a"], 1),
    "other fingerprint": ([NewOrder(30), "a"], [NewOrder(30), "b"], None),
    "added fingerprint": ([Order(30)], [NewOrder(30), "a"], 1),
    "removed fingerprint": ([NewOrder(30), "a"], [Order(30)], 1),
    "one fingerprint, other value": ([Order(30), "a"], [Order(31)], None),
}


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("case", RETRIES)
@virtually
async def test_the_answer_stays_the_same(world: World, deliver, case: str) -> None:
    first, second, expected = RETRIES[case]
    assert await deliver(world, *first) == 1
    assert await deliver(world, *second) == expected
    await purge(world)
    assert await deliver(world, *second) == expected
    await world.restore({keys.FORMAT: world.backup()[keys.FORMAT]})
    assert await deliver(world, *second) == expected


async def echo(run: Run, value: object) -> object:
    return value


@virtually
async def test_a_tombstone_knows_json_that_another_language_writes_differently(world: World) -> None:
    async def start(arguments: str) -> int:
        body = {"service": "shop", "gid": "1", "function": "echo", "arguments": arguments}
        return (await world.request("start", json.dumps(body))).status

    async with running(world, echo) as flow:
        await start('[[{"b":2,"a":1}],{}]')
        result = await flow.result("1")
        await purge(world)
        assert (await start('[[{"a": 1, "b": 2}], {}]'), await start('[[{"a": 1}], {}]')) == (200, 409)
        assert await flow.run("1", result) == result


@virtually
async def test_a_fingerprint_gives_no_result_of_another_service_or_function(world: World) -> None:
    async def other(run: Run, value: object) -> None: ...

    async with running(world, echo) as flow:
        await flow.run("1", 1, fingerprint="a")
    await purge(world)
    for service, function, status in ("shop", echo, 200), ("bank", echo, 409), ("shop", other, 409):
        body = {"service": service, "gid": "1", **Call.of(function, "1", [2], {"fingerprint": "a"}).fields()}
        assert (await world.request(starts.WITH_FINGERPRINT, json.dumps(body))).status == status


@pytest.mark.parametrize("function", [lambda run, fingerprint: 0, lambda run, **named: 0, "by_name"])
def test_a_function_that_may_accept_the_keyword_gets_it(function) -> None:
    call = Call.of(function, "1", [], {"fingerprint": 7})
    assert (call.arguments, call.fingerprint_hash) == ('[[], {"fingerprint": 7}]', "")
