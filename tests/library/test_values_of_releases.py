"""Values that JSON cannot represent exactly are accepted, and none is used with a wrong value."""

import json
from copy import deepcopy
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from enum import Enum, IntEnum
from typing import Annotated, Any
from uuid import UUID

import pytest
from pydantic import BaseModel, Field, Json, SecretStr, computed_field, field_serializer
from pydantic.alias_generators import to_camel

from quorumlog import Saga, from_json
from quorumlog.values import NotStorable, from_stored, to_exact_json, to_stored
from quorumlog.workflows.arguments import decode_arguments, encode_arguments
from tests.library.value_types import Account, Cents, Hidden, Holder, Line, LongLine, Loose, Private, Split

DAY = date(2026, 1, 2)


class Priced(BaseModel, extra="forbid"):
    price: int = 5

    @computed_field
    def total(self) -> int:
        return 3 * self.price


class Basket(BaseModel, extra="forbid", alias_generator=to_camel):
    all_lines: list[Priced | int]
    numbers: Json[list[int]]

    @computed_field
    def line_count(self) -> int:
        return len(self.all_lines)


class Open(Priced, extra="allow"): ...


class User(BaseModel):
    name: str = "ada"
    password_hash: str = Field(exclude=True)


class HiddenToken(BaseModel):
    token: SecretStr = Field(exclude=True)


class UserWithToken(User):
    token: Annotated[Any, "no class reads this back"]


class Charge(BaseModel):
    amount: Decimal

    @field_serializer("amount")
    def in_cents(self, amount):
        return int(amount * 100)


class Duck:
    def model_dump(self, mode):
        return {"quack": 1}


class Colour(Enum):
    RED = "red"


class Status(IntEnum):
    OK = 200


@dataclass
class Parcel:
    kilos: int


def payload(value):
    return Saga().step("http://a", payload=value).to_wire()["payloads"][0]


def restored(value, annotation=Any):
    return from_stored(to_stored(value, "it", annotation), annotation)


OWN_FORMS = [
    Priced(),
    Open(),
    User(password_hash="x"),
    Hidden(cost=7),
    HiddenToken(token="hunter2"),
    Loose(value=[DAY, Decimal("1.10"), (1, 2), {3}, Colour.RED, {4: 5}]),
    Holder(line=LongLine(metres=2)),
    Private().counted(),
    Charge(amount=Decimal("1.50")),
    Split(tags="a b"),
    Duck(),
]


@pytest.mark.parametrize("model", OWN_FORMS, ids=lambda model: type(model).__name__)
def test_a_model_is_sent_in_its_own_form(model):
    form = {"a": [model.model_dump(mode="json")]}
    assert json.loads(payload({"a": [model]})) == form
    assert restored({"a": [model]}) == form


def test_a_class_reads_its_own_form():
    basket = Basket(allLines=[Priced(), 1], numbers="[1]")
    text = payload(basket)
    assert json.loads(text) == {"allLines": [{"price": 5, "total": 15}, 1], "numbers": [1], "lineCount": 2}
    assert from_json(text, Basket) == basket
    with pytest.raises(ValueError, match="tip: Extra inputs"):
        from_json('{"total": 15, "tip": 1}', Priced)


def test_journals_keep_their_stored_form():
    assert to_stored(Priced(), "it", Priced) == to_exact_json(Priced(), "it") == '{"price": 5}'
    with pytest.raises(NotStorable):
        to_exact_json(Hidden(cost=7), "it")


@pytest.mark.parametrize(
    "model",
    [
        Account(),
        Loose(value={"a": [SecretStr("hunter2")]}),
        UserWithToken(password_hash="x", token=SecretStr("hunter2")),
        Loose(value=float("inf")),
        Cents(amount=1),
    ],
)
def test_a_payload_with_a_wrong_value_is_refused(model):
    with pytest.raises(ValueError, match="the payload") as raised:
        payload(model)
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("annotation", [Any, dict, dict[str, Any], UUID])
def test_keys_keep_their_types(annotation):
    value = {202: [{None: 1, 1.5: 2}], "400": {True: {Status.OK: 3}}}
    assert dict(restored(value, annotation)) == value


def test_a_restored_key_is_also_found_by_its_string():
    counts = restored({202: 98, 400: 2})
    assert ([*counts], counts["202"], counts.get("400"), "202" in counts) == ([202, 400], 98, 2, True)
    assert counts == {"202": 98, "400": 2} != {202: 98}
    counts["202"] += 1
    assert dict(deepcopy(counts)) == {202: 99, 400: 2}
    assert 202 not in restored({"202": 98})


@pytest.mark.parametrize("part", [DAY, Decimal("1.10"), UUID(int=1), {3}, {4: [DAY]}])
def test_a_standard_type_in_a_field_of_any_type_is_restored(part):
    assert restored(Loose(value=part), Loose).value == part


@pytest.mark.parametrize(
    ("value", "annotation"), [("abc", UUID), ({"grams": 1}, Parcel), ("blue", Colour), (False, Priced)]
)
def test_a_result_that_does_not_match_its_annotation_arrives_as_it_is(value, annotation):
    assert restored(value, annotation) == value
    with pytest.raises(NotStorable, match="not a valid"):
        to_stored(value, "it", annotation, is_input=True)


@pytest.mark.parametrize(
    ("value", "annotation", "use"),
    [
        (Account(), Account, lambda got: got.token.get_secret_value()),
        ([Account()], Any, lambda got: f"Bearer {got[0]['token']}"),
        ({"a": Account()}, dict[str, Account], lambda got: payload(got)),
        ({"value": Account()}, Loose, lambda got: got.value["token"] == ""),
        (Hidden(cost=7), Hidden, lambda got: got.cost == 7),
        (Cents(amount=1), Cents, lambda got: bool(got.amount)),
        (Private().counted(), Private, lambda got: str(got._count)),
        (Loose(value=Colour.RED), Loose, lambda got: got.value == Colour.RED),
        (LongLine(metres=2), Line, lambda got: got.metres),
        ({1: "a", "1": "b"}, Any, lambda got: got[1]),
    ],
)
def test_a_part_that_is_lost_raises_only_when_it_is_used(value, annotation, use):
    assert "hunter2" not in to_stored(value, "it", annotation)
    got = deepcopy(restored(value, annotation))
    for each in (got, restored(got, annotation)):  # a workflow may return what it got
        with pytest.raises(NotStorable):
            use(each)


def test_the_other_parts_can_be_used():
    assert restored(Account(), Account).name == restored(Account())["name"] == "ada"
    assert restored(LongLine(pieceCount=3), Line).piece_count == 3
    assert payload(restored(Hidden(cost=7), Hidden)) == "{}"


def test_arguments_are_restored_too():
    def order(run, counts, loose: Loose, account: Account | None = None): ...

    arguments = [{1: 2}], {"loose": Loose(value=DAY)}
    (counts,), named = decode_arguments(order, encode_arguments(order, *arguments))
    assert ([dict(counts)], named) == arguments
    with pytest.raises(NotStorable, match=r"the argument account .* at \.token"):
        encode_arguments(order, [{}, Loose(value=1), Account()], {})


def test_a_payload_cannot_bring_corrections():
    with pytest.raises(ValueError, match="not JSON"):
        from_json(to_stored("abc", "it", UUID), UUID)


def test_json_of_several_lines_has_no_corrections():
    assert from_stored("[\n[[[1]]]]", Any) == [[[[1]]]]


@pytest.mark.parametrize("key", [7, -1, 2.5, 1e30, True, None])
def test_restored_keys_survive_being_stored_again(key):
    value = [{key: {8: "a"}}]
    for _ in range(2):
        value = from_stored(to_stored(value, "it", Any), Any)
        assert [(each, [*inner]) for each, inner in value[0].items()] == [(key, [8])]
