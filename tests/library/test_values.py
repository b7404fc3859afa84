"""The codec's rule: a receiver with the sender's annotations gets an equal value, or one refuses it."""

from __future__ import annotations

import json
import sqlite3
import subprocess
import sys
from collections.abc import Awaitable
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum
from functools import partial
from typing import (
    TYPE_CHECKING,
    Annotated,
    Any,
    Literal,
    NamedTuple,
    NotRequired,
    TypedDict,
)
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import (
    Base64Bytes,
    BaseModel,
    ConfigDict,
    Field,
    Json,
    RootModel,
    SecretStr,
    computed_field,
)

from quorumlog import Barrier, answer_call, create_table, from_json
from quorumlog.values import UNKNOWN, NotStorable, parameter_types, result_type, to_json
from quorumlog.workflows.serialization.arguments import decode_arguments, encode_arguments
from tests.library.value_types import Cents, Hidden, Holder, Line, LongLine, Loose, Split

if TYPE_CHECKING:
    from psycopg import Cursor


class Colour(Enum):
    RED = "red"
    GREEN = 2


class Size(IntEnum):
    SMALL = 1


class Tolerant(Line):
    model_config = ConfigDict(populate_by_name=True)


class Strict(BaseModel):
    model_config = ConfigDict(strict=True, extra="forbid")
    day: date
    lines: list[Line]

    @computed_field
    @property
    def year(self) -> int:
        return self.day.year


class TwoNames(BaseModel):
    count: int = Field(0, validation_alias="in", serialization_alias="out")


class Embedded(BaseModel):
    numbers: Json[list[int]]
    image: Base64Bytes


@dataclass
class Parcel:
    id: UUID
    price: Decimal
    label: bytes
    line: Line


class Point(NamedTuple):
    x: int
    day: date


class Login(BaseModel):
    password: SecretStr


@dataclass
class Uncompared:
    when: Any = field(compare=False)


LINES = st.builds(Line, pieceCount=st.integers())
DECIMALS = st.decimals(allow_nan=False, allow_infinity=False)
OFFSETS = st.integers(-1439, 1439).map(lambda minutes: timezone(timedelta(minutes=minutes)))
KEYS = {
    str: st.text(),
    int: st.integers(),
    UUID: st.uuids(),
    date: st.dates(),
    Decimal: DECIMALS,
    Size: st.sampled_from(Size),
}
CARRIED = KEYS | {
    bool: st.booleans(),
    float: st.floats(allow_nan=False, allow_infinity=False),
    bytes: st.binary(),
    Colour: st.sampled_from(Colour),
    datetime: st.datetimes(datetime(2, 1, 1), datetime(9998, 1, 1), timezones=st.none() | OFFSETS),
    Line: LINES,
    Tolerant: st.builds(Tolerant, piece_count=st.integers()),
    Strict: st.builds(Strict, day=st.dates(), lines=st.lists(LINES, max_size=2)),
    TwoNames: st.integers().map(lambda count: TwoNames(**{"in": count})),
    Embedded: st.just(Embedded(numbers="[1]", image=b"//4=")),
    RootModel[list[date]]: st.lists(st.dates(), max_size=2).map(RootModel[list[date]]),
    Parcel: st.builds(Parcel, st.uuids(), DECIMALS, st.binary(), LINES),
    Point: st.builds(Point, st.integers(), st.dates()),
    set[int]: st.sets(st.integers(), max_size=3),
}
RISKY = {
    float: st.floats(),
    Decimal: st.decimals(allow_nan=False),
    Login: st.builds(Login, password=st.text()),
    Hidden: st.builds(Hidden, cost=st.integers()),
    Loose: st.builds(Loose, value=st.dates() | st.integers() | st.binary() | st.sets(st.integers())),
    Cents: st.builds(Cents, amount=st.integers()),
    Holder: st.builds(Holder, line=LINES | st.builds(LongLine, metres=st.integers())),
    str | date: st.dates() | st.dates().map(str),
    Decimal | UUID | bytes: DECIMALS | st.uuids() | st.binary(),
    dict[int | str, int]: st.dictionaries(st.sampled_from([1, "1", "a"]), st.integers()),
    Any: st.dictionaries(st.integers() | st.text(), st.dates() | st.integers() | DECIMALS, max_size=2),
}


def annotated_values(leaves):
    """Pairs of an annotation and a value of it, nested in lists, dicts and optionals."""

    def in_dict(key, kind, values):
        return dict[key, kind], st.dictionaries(KEYS[key], values, max_size=2)

    def nest(inner):
        return (
            inner.map(lambda pair: (list[pair[0]], st.lists(pair[1], max_size=2)))
            | inner.map(lambda pair: (pair[0] | None, st.none() | pair[1]))
            | st.builds(lambda key, pair: in_dict(key, *pair), st.sampled_from([*KEYS]), inner)
        )

    kinds = st.recursive(st.sampled_from([*leaves.items()]), nest, max_leaves=3)
    return kinds.flatmap(lambda pair: st.tuples(st.just(pair[0]), pair[1]))


@pytest.mark.slow
@settings(max_examples=300)
@given(annotated_values(CARRIED), st.booleans())
def test_supported_types_arrive_equal(pair, knows_the_receiver):
    annotation, value = pair
    text = to_json(value, "it", annotation if knows_the_receiver else UNKNOWN)
    assert from_json(text, annotation) == value


@settings(max_examples=300)
@given(annotated_values(RISKY))
def test_any_other_value_arrives_equal_or_is_refused(pair):
    annotation, value = pair
    try:
        text = to_json(value, "it", annotation)
    except NotStorable:
        return
    assert from_json(text, annotation) == value


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ([Login(password="hunter2")], r"at \[0\].password: a secret would arrive masked"),
        (Uncompared(date(2026, 1, 1)), "at .when: its date would arrive as str"),
        (Cents(amount=1), "at .amount"),
        ({1: "hunter2", "1": 0}, "two of its keys would become the same string"),
        ({"hunter2": object()}, r"at \[...\]: pydantic does not support the class object"),
        (float("nan"), "must be JSON"),
        ("\ud800", "surrogates not allowed"),
    ],
)
def test_a_payload_that_would_change_is_refused_without_showing_it(value, message):
    with pytest.raises(NotStorable, match=message) as raised:
        to_json(value, "the payload")
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("value", [{7: 30}, date(2026, 1, 1), [Decimal("0.1")], {1}, Colour.RED, b""])
def test_a_value_without_an_annotation_must_be_json(value):
    with pytest.raises(NotStorable, match="Annotate it"):
        to_json(value, "the result", Any)


@pytest.mark.parametrize(
    ("value", "wire"),
    [
        (Line(pieceCount=12), {"pieceCount": 12}),
        (Line(), {"pieceCount": 1}),  # the form does not depend on the values
        (Tolerant(piece_count=12), {"piece_count": 12}),
        ((1, Decimal("1.10"), b"\xff\xfe", Colour.GREEN), [1, "1.10", "__4=", 2]),
        ({7: date(2026, 1, 2), None: True}, {"7": "2026-01-02", "null": True}),
    ],
)
def test_the_wire_is_plain_json_that_the_class_itself_reads(value, wire):
    assert json.loads(to_json(value, "the payload")) == wire


def test_a_time_in_the_hour_that_daylight_saving_repeats():
    sent = datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
    assert from_json(to_json(sent, "it", datetime), datetime).timestamp() == sent.timestamp()


@pytest.mark.parametrize("digits", ["1234.123456789012345678", "12345678901234567.0", "1e400", "0.1"])
def test_a_number_keeps_its_digits(digits):
    assert from_json(f'{{"a": [{digits}]}}', dict[str, list[Decimal]]) == {"a": [Decimal(digits)]}
    assert from_json(digits, float | date) == float(digits)


def test_a_whole_number_with_a_fraction_keeps_its_digits():
    assert from_json('{"pieceCount": 12345678901234567.0}', Line).piece_count == 12345678901234567


class Basket(TypedDict):
    apples: int


def test_what_earlier_releases_stored_and_accepted():
    def order(run, line: Line, basket: Basket, count: int, pair: tuple[int, int], id: UUID): ...

    stored = f'[[{{"piece_count": 12}}, {{"pears": 1}}, "3", [1, 2]], {{"id": "{UUID(int=1)}"}}]'
    arguments = [Line(pieceCount=12), {"pears": 1}, "3", [1, 2]], {"id": UUID(int=1)}
    assert decode_arguments(order, stored) == arguments
    assert encode_arguments(order, *arguments) == stored  # so a retry is recognized after an upgrade
    assert encode_arguments(order, *json.loads(stored)) == stored  # JSON in place of the annotated types
    assert to_json([Tolerant()], "a result without an annotation", Any) == '[{"piece_count": 1}]'


def test_variadic_arguments_are_restored():
    def order(run, first: date, /, *ids: UUID, price: Decimal, **labels: bytes): ...

    arguments = [date(2026, 1, 1), UUID(int=1), UUID(int=2)], {"price": Decimal(1), "top": b"\0"}
    assert decode_arguments(order, encode_arguments(order, *arguments)) == arguments


def test_a_name_that_is_missing_at_run_time_spoils_no_other_annotation():
    def take(cursor: Cursor, line: Line, count) -> Awaitable[list[Line]]: ...

    assert parameter_types(take) == {"cursor": Any, "line": Line, "count": Any}
    assert result_type(partial(take, None)) == list[Line]


def test_a_name_that_its_module_defines_later_is_found_then(monkeypatch):
    def take() -> Later: ...  # noqa: F821

    assert result_type(take) is Any
    monkeypatch.setitem(globals(), "Later", Line)
    assert result_type(take) is Line


def test_payloads_and_answers_of_a_participant(tmp_path):
    connect = partial(sqlite3.connect, tmp_path / "db")
    create_table(connect)
    parcel = Parcel(UUID(int=1), Decimal("0.10"), b"\xff", Line(pieceCount=12))

    def echo(cursor, got: Parcel):
        assert got == parcel
        return got

    def work(cursor) -> Parcel:
        return parcel

    query = {"gid": "1", "trans_type": "saga", "branch_id": "01", "op": "action"}
    for _ in ("first", "duplicate"):
        assert (
            from_json(answer_call(connect, echo, query, to_json(parcel, "it").encode()).body, Parcel)
            == parcel
        )
        assert Barrier("2", "saga", "01", "action").call(connect, work) == parcel


class Bill(TypedDict):
    total: Decimal
    lines: NotRequired[list[Line]]


def test_a_typed_dict_with_more_than_json():
    bills = [{"total": Decimal("0.10")}, {"total": Decimal(1), "lines": [Line(pieceCount=2)]}]
    assert from_json(to_json(bills, "it", list[Bill] | None), list[Bill] | None) == bills


class Page[Item](BaseModel):
    items: list[Item]


def test_the_annotation_may_say_more_than_the_class():
    page = Page(items=[Line(pieceCount=2)])
    assert from_json(to_json(page, "it", Page[Line]), Page[Line]) == page
    with pytest.raises(NotStorable, match=r"at .items\[0\].password"):
        to_json(Page(items=[Login(password="hunter2")]), "it", Page[Login])


class Row(BaseModel):
    """Like a table of SQLModel, it converts its fields only in `model_validate`."""

    day: Any
    note: str | None = None

    @classmethod
    def model_validate(cls, fields):
        return cls(day=date.fromisoformat(fields["day"]))

    def model_dump(self, mode):
        return super().model_dump(mode=mode, exclude={"note"})


def test_a_model_with_its_own_methods():
    rows = [Row(day=date(2026, 1, 2))]
    assert to_json(rows, "it") == '[{"day": "2026-01-02"}]'
    assert from_json(to_json(rows, "it"), list[Row]) == rows
    with pytest.raises(NotStorable, match=r"at \.note"):
        to_json(Row(day=date(2026, 1, 2), note="not to be sent"), "it", Row)


class Careless(BaseModel):
    note: str = None


def test_models_that_earlier_releases_sent_to_receivers_of_json():
    assert to_json(Careless(), "it") == to_json(Careless(), "it", Any) == '{"note": null}'
    assert to_json(RootModel[str]("a"), "it", Any) == '"a"'
    with pytest.raises(NotStorable, match="not a valid Careless"):
        to_json(Careless(), "it", Careless)


@pytest.mark.parametrize(("value", "annotation"), [(Split(tags="a b"), Split), (Line(), BaseModel)])
def test_what_cannot_be_read_back_is_not_worth_a_retry(value, annotation):
    with pytest.raises(NotStorable):
        to_json(value, "it", annotation)


class Cat(BaseModel):
    kind: Literal["cat"]


class Dog(BaseModel):
    kind: Literal["dog"]


def test_an_unknown_tag_is_not_shown():
    with pytest.raises(ValueError, match=r"'kind' should be one of 'cat', 'dog'$") as raised:
        from_json('{"kind": "hunter2"}', Annotated[Cat | Dog, Field(discriminator="kind")])
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize(
    ("annotation", "expected"),
    [
        (Line | None, None),
        (Bill | None, None),
        (Annotated[Line | None, "a line"], None),
        (dict[str, Decimal] | None, {}),
    ],
)
def test_an_empty_payload(tmp_path, annotation, expected):
    connect, got = partial(sqlite3.connect, tmp_path / "db"), []
    create_table(connect)

    def work(cursor, payload):
        got.append(payload)

    work.__annotations__ = {"payload": annotation}
    answer_call(connect, work, {"gid": "1", "trans_type": "saga", "branch_id": "01", "op": "action"}, b"{}")
    assert got == [expected]


def test_pydantic_is_not_imported_for_json():
    code = (
        "import sys, quorumlog.values as values;"
        "values.to_json({'a': [1]}, 'it', dict[str, list[int]]); sys.exit('pydantic' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], check=True)
