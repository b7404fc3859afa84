"""A stored value comes back as it was, or is refused."""

import json
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum, StrEnum
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, PrivateAttr

from quorumlog._protocol.stored_text import activate, take_shape, with_shape
from quorumlog.values import (
    InvalidValue,
    NotStorable,
    from_stored,
    to_stored,
    to_stored_input,
    to_stored_result,
)
from quorumlog.values.sameness import find_change, is_plain

OSLO = ZoneInfo("Europe/Oslo")


class Size(Enum):
    SMALL = 1


class Colour(StrEnum):
    RED = "red"


class Item(BaseModel):
    name: str = ""
    extra: Any = None


class BigItem(Item):
    kilos: Decimal = Decimal(0)


class Box(BaseModel):
    item: Item | None = None
    sizes: set[Size] = set()
    at: datetime | None = None


@dataclass
class Parcel:
    kilos: float
    extra: Any = None


class Point(NamedTuple):
    x: Any
    y: float = 0.0


class Markup(str):
    __slots__ = ()


ZONES = st.sampled_from([None, UTC, OSLO, timezone(timedelta(hours=-3), "BRT")])
TIMES = st.datetimes(datetime(1990, 1, 1), datetime(2090, 1, 1), timezones=ZONES)
TEXTS = st.sampled_from(["", "a", "7", "null", "red", "2027-01-02", "1.50", "ü\n{"])
KEYS = st.none() | st.booleans() | st.integers(-9, 9) | TEXTS | st.sampled_from([*Size, *Colour]) | st.dates()
LEAVES = st.one_of(
    *(KEYS, TIMES, st.times(), st.timedeltas(), st.uuids(), st.binary(max_size=3), TEXTS.map(Markup)),
    *(st.floats(), st.decimals(places=2), st.integers()),
)


def composites(parts):
    lists, dicts = st.lists(parts, max_size=3), st.dictionaries(KEYS, parts, max_size=3)
    items = st.builds(Item) | st.builds(Item, extra=parts) | st.builds(BigItem, name=TEXTS, extra=parts)
    return st.one_of(
        *(
            lists,
            lists.map(tuple),
            lists.map(lambda each: deque(each, 5)),
            st.frozensets(KEYS),
            st.sets(TIMES),
        ),
        *(
            dicts,
            dicts.map(OrderedDict),
            dicts.map(lambda each: defaultdict(list, each)),
            st.lists(KEYS).map(Counter),
        ),
        *(items, st.builds(Box, item=items, at=TIMES), st.builds(Box, sizes=st.just({Size.SMALL}))),
        *(st.builds(Parcel, st.integers(0, 9) | st.just(1.5), parts), st.builds(Point, parts)),
    )


VALUES = st.recursive(LEAVES, composites, max_leaves=5)
ANNOTATIONS = st.recursive(
    st.sampled_from(
        [Any, str, float, Decimal, date, datetime, Colour, Item, Box, Parcel, Point, Counter[str]]
    ),
    lambda inner: inner.flatmap(
        lambda each: st.sampled_from(
            [list[each], tuple[each, ...], Sequence[each], dict[str, each], Mapping[int, each], each | None]
        )
    ),
    max_leaves=2,
)


def spelled_out(value):
    """A second opinion on sameness, which shares no code with the library's."""
    if isinstance(value, BaseModel):
        return type(value), sorted(value.model_fields_set), spelled_out(vars(value))
    if isinstance(value, Parcel):
        return Parcel, spelled_out(vars(value))
    if isinstance(value, Mapping):
        return type(value), getattr(value, "default_factory", None), spelled_out([*value.items()])
    if isinstance(value, set | frozenset):
        return type(value), sorted(map(repr, map(spelled_out, value)))
    if isinstance(value, list | tuple | deque):
        return type(value), getattr(value, "maxlen", None), [*map(spelled_out, value)]
    return type(value), repr(value)


@given(st.lists(st.tuples(VALUES, ANNOTATIONS, st.booleans()), min_size=5, max_size=5))
def test_any_value_with_any_annotation(cases):
    for value, other_annotation, is_matching in cases:
        annotation = type(value) if is_matching else other_annotation
        for store in (to_stored, to_stored_result):
            try:
                stored = store(value, "it", annotation)
            except NotStorable:
                continue
            assert spelled_out(from_stored(activate(stored), annotation)) == spelled_out(value)


@given(st.lists(VALUES.filter(lambda value: not is_plain(value)), min_size=5, max_size=5))
def test_any_argument(values):
    for value in values:
        for annotation in (Any, type(value)):
            try:
                stored = with_shape(*to_stored_input(value, "it", annotation))
            except NotStorable:
                continue
            assert spelled_out(from_stored(stored, annotation, is_own=False)) == spelled_out(value)


KEPT = [
    (1, (2.0, "3")),
    {Size.SMALL: {date(2027, 1, 2): b"\xff"}, None: Colour.RED, 7: "7"},
    [Decimal("1.50"), None, Decimal("1.5")],
    {datetime(2027, 10, 31, 2, 30, tzinfo=OSLO, fold=1), datetime(2027, 1, 1, tzinfo=UTC)},
    deque([Point(1)], 3),
    defaultdict(set, a={1}),
    Box(item=BigItem(extra=(Size.SMALL,)), at=datetime(2027, 1, 1, tzinfo=OSLO)),
    Parcel(3, Item(name="a")),
    Markup("<b>"),
]


@pytest.mark.parametrize("value", KEPT, ids=lambda value: type(value).__name__)
def test_these_are_not_refused(value):
    for annotation in (Any, type(value), Item):
        assert spelled_out(from_stored(to_stored(value, "it", annotation), annotation)) == spelled_out(value)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (1, 1.0),
        (0.0, -0.0),
        ([1], [True]),
        (Decimal("1.0"), Decimal("1.00")),
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}),
        ({1: 0}, {1.0: 0}),
        ({1}, {True}),
        (Item(), Item(name="")),
        (defaultdict(int), defaultdict(list)),
        (datetime(2027, 1, 1, tzinfo=UTC), datetime(2027, 1, 1, tzinfo=ZoneInfo("UTC"))),
    ],
)
def test_equal_is_not_the_same(first, second):
    assert first == second
    assert find_change(first, second) and not find_change(first, deepcopy(first))


def test_an_attribute_that_is_no_field_is_not_lost_silently():
    parcel = Parcel(1.0)
    parcel.label = "fragile"
    with pytest.raises(NotStorable, match=r"at \.label: its str would be lost"):
        to_stored(parcel, "it", Parcel)


class Guarded(BaseModel):
    _key: Any = PrivateAttr(Decimal(0))


def test_a_shape_stores_nothing_that_a_class_keeps_private():
    guarded = Guarded()
    guarded._key = "hunter2"
    with pytest.raises(NotStorable, match="_key"):
        to_stored(guarded, "it", Any)


def test_plain_values_are_only_their_json():
    value = {"a": [1, 2.5, None, True, "b"]}
    assert to_stored(value, "it", Any) == to_stored(value, "it", dict[str, Any]) == json.dumps(value)


def test_rows_share_their_shape():
    rows = [{"net": Decimal(number)} for number in range(1_000)]
    assert len(to_stored(rows, "it", Any).partition("\n")[2]) < 100


def test_the_stored_form_is_fixed():
    stored = (
        '[{"7": "1.50"}, "2027-01-01T00:00:00+01:00", {"name": "", "extra": null}]\n'
        '{"as":"tuple","parts":[[{"keys":{"parts":[[{"as":"int"},null]]},"parts":[[{"as":"Decimal"},null]]},[0]],'
        '[{"as":"datetime","zone":"Europe/Oslo"},[1]],'
        '[{"as":"tests.library.test_stored_values:Item","unset":["extra","name"]},[2]]]}'
    )
    value = {7: Decimal("1.50")}, datetime(2027, 1, 1, tzinfo=OSLO), Item()
    assert to_stored(value, "it", Any) == stored
    assert spelled_out(from_stored(stored, Any)) == spelled_out(value)


# --- deploys ------------------------------------------------------------------------------------------------


def test_a_class_that_a_deploy_has_changed_converts_an_old_value(monkeypatch):
    @dataclass
    class NewParcel:
        kilos: Decimal
        labels: list[str] = field(default_factory=list)

    stored = to_stored([Parcel(3)], "it", Any)
    monkeypatch.setattr(sys.modules[__name__], "Parcel", NewParcel)
    assert repr(from_stored(stored, Any)) == repr([NewParcel(Decimal("3.0"), [])])


def test_an_annotation_stands_in_for_a_class_that_is_gone():
    stored = to_stored(Item(name="a"), "it", Any).replace(":Item", ":Gone")
    with pytest.raises(InvalidValue, match="Gone, which cannot be imported"):
        from_stored(stored, Any)
    assert from_stored(stored, Item).model_dump(exclude_unset=True) == {"name": "a"}


@pytest.mark.parametrize(
    "shape", [{"as": "this:Item"}, {"raw": 1}, {"json": "unchecked"}, {"zone": {"as": "this:Zone"}}]
)
def test_the_shape_of_an_argument_neither_imports_nor_bypasses_the_annotation(shape):
    assert from_stored(with_shape('{"a": 1}', shape), Any, is_own=False) == {"a": 1}
    assert from_stored(with_shape('"2027-01-02T00:00"', shape), datetime, is_own=False) == datetime(
        2027, 1, 2
    )
    assert "this" not in sys.modules


def test_the_result_of_a_workflow_is_its_json_and_an_inactive_shape():
    value, annotation = {7: (Item(extra=Decimal(1)),)}, dict[Any, tuple[Item]]
    stored = to_stored_result(value, "it", annotation)
    assert json.loads(take_shape(stored)[0]).keys() == from_stored(stored, annotation).keys() == {"7"}
    assert from_stored(activate(stored), annotation) == value
