"""Values that JSON cannot represent exactly come back as they were, or are refused."""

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
from quorumlog._protocol.stored_text import with_shape
from quorumlog.values import NotStorable, from_stored, to_exact_json, to_stored, to_stored_input
from quorumlog.values.migrations import LostPart
from quorumlog.workflows.serialization.arguments import (
    decode_arguments,
    encode_arguments,
    hashes_of_start,
    untyped,
)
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


def test_a_class_reads_its_own_form():
    basket = Basket(allLines=[Priced(), 1], numbers="[1]")
    text = payload(basket)
    assert json.loads(text) == {"allLines": [{"price": 5, "total": 15}, 1], "numbers": [1], "lineCount": 2}
    assert from_json(text, Basket) == basket
    with pytest.raises(ValueError, match="tip: Extra inputs"):
        from_json('{"total": 15, "tip": 1}', Priced)


def test_journals_keep_their_stored_form():
    assert to_stored_input(Priced(), "it", Priced)[0] == to_exact_json(Priced(), "it") == '{"price": 5}'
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
    assert repr(restored(value, annotation)) == repr(value)


def test_a_key_that_an_earlier_release_stored_is_also_found_by_its_string():
    counts = from_stored('{"202": 98, "400": 2}\n[[[], "keys", []]]', Any)
    assert ([*counts], counts["202"], counts.get("400"), "202" in counts) == ([202, 400], 98, 2, True)
    assert counts == {"202": 98, "400": 2} != {202: 98}
    counts["202"] += 1
    assert dict(deepcopy(counts)) == {202: 99, 400: 2}
    assert 202 not in restored({"202": 98}) and "202" not in restored(counts)


@pytest.mark.parametrize("part", [DAY, Decimal("1.10"), UUID(int=1), {3}, {4: [DAY]}])
def test_a_standard_type_in_a_field_of_any_type_is_restored(part):
    assert restored(Loose(value=part), Loose).value == part


@pytest.mark.parametrize(
    ("value", "annotation"), [("abc", UUID), ({"grams": 1}, Parcel), ("blue", Colour), (False, Priced)]
)
def test_a_result_that_does_not_match_its_annotation_arrives_as_it_is(value, annotation):
    assert restored(value, annotation) == value
    with pytest.raises(NotStorable, match="not a valid"):
        to_stored_input(value, "it", annotation)


class SameLine(Line): ...


class ById(Hidden):
    def __eq__(self, other):
        return isinstance(other, ById)


@pytest.mark.parametrize("store", [to_stored, to_stored_input])
@pytest.mark.parametrize(
    ("value", "annotation", "message"),
    [
        (Account(), Account, r"at \.token: .* Leave the secret out"),
        ([Account()], Any, r"at \[0\]\.token: .* Leave the secret out"),
        ({"value": Account()}, Loose, r"at \[\.\.\.\]\.token: .* Leave the secret out"),
        (Hidden(cost=7), Hidden, r"at \.cost: .* not private, excluded"),
        ([ById(cost=7)], list[ById], r"at \[0\]\.cost"),
        (Cents(amount=1), Cents, r"at \.amount: .* changed by its own code"),
        (Private().counted(), Private, r"at \._count: .* not private"),
        ({1: "a", "1": "b"}, Any, "two of its keys"),
        (object(), Any, "Convert it to JSON"),
    ],
)
def test_what_would_not_come_back_is_refused(value, annotation, message, store):
    with pytest.raises(NotStorable, match=message) as raised:
        store(value, "it", annotation)
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize(
    ("value", "annotation", "message"),
    [
        (Loose(value=Colour.RED), Loose, r"at \.value: .* Annotate it"),
        (LongLine(metres=2), Line, "Convert it to Line, or annotate it as LongLine"),
        (Holder(line=SameLine()), Holder, r"at \.line: .* Convert it to Line"),
        (Line(), Any, "its Line would arrive as dict. Annotate it"),
        (Line(), Charge, "not a valid Charge"),
    ],
)
def test_only_a_result_may_name_its_class(value, annotation, message):
    assert repr(restored(value, annotation)) == repr(value)
    with pytest.raises(NotStorable, match=message):
        to_stored_input(value, "it", annotation)


ACCOUNT = '{"name": "ada", "token": "**********"}\n[[["token"], "lost", "a secret would arrive masked"]]'
LONG_LINE = '{"piece_count": 3, "metres": 2}\n[[[], "lost", "its LongLine would arrive as Line"]]'
HIDDEN = '{}\n[[["cost"], "lost", "at .cost, its int would arrive with another value"]]'


@pytest.mark.parametrize(
    ("text", "annotation", "use"),
    [
        (ACCOUNT, Account, lambda got: got.token.get_secret_value()),
        (ACCOUNT, Account, payload),
        (ACCOUNT, Any, lambda got: f"Bearer {got['token']}"),
        (HIDDEN, Hidden, lambda got: got.cost == 7),
        (LONG_LINE, Line, lambda got: got.metres),
    ],
)
def test_a_lost_part_of_an_earlier_release_can_be_passed_on_but_not_used(text, annotation, use):
    got = deepcopy(from_stored(text, annotation))
    as_argument = from_stored(with_shape(*to_stored_input(got, "it", annotation)), annotation, is_own=False)
    for each in (got, restored(got, annotation), as_argument):
        with pytest.raises(NotStorable):
            use(each)


def test_the_parts_beside_such_a_lost_part_can_be_used():
    account = from_stored(ACCOUNT, Account)
    assert account.name == restored(account).name == "ada"
    assert isinstance(restored(account).token, LostPart)
    assert from_stored(LONG_LINE, Line).piece_count == 3
    assert payload(from_stored(HIDDEN, Hidden)) == "{}"


def test_a_start_with_a_lost_part_is_retried_with_the_json_of_its_model():
    def order(run, line: Line): ...

    old = json.dumps([[{"piece_count": 3, "metres": 2}], {}, {"0": [[[], "lost", "a subclass"]]}])
    new = encode_arguments(order, [LongLine(pieceCount=3, metres=2).model_dump(mode="json")], {})
    assert len({hashes_of_start("1", "order", order, text)["fingerprint"] for text in (old, new)}) == 1


@pytest.mark.parametrize("model", [Loose(value=DAY), Hidden(cost=7), Private().counted(), Charge(amount=1)])
def test_a_start_by_name_refuses_a_model_that_json_would_change(model):
    with pytest.raises(NotStorable, match="model_dump"):
        encode_arguments(untyped, [{"a": [model]}], {})
    assert encode_arguments(untyped, [Line(), DAY], {}) == '[[{"pieceCount": 1}, "2026-01-02"], {}]'


def test_arguments_are_restored_too():
    def order(run, counts, loose: Loose, account: Account | None = None): ...

    arguments = [{1: 2}], {"loose": Loose(value=DAY)}
    (counts,), named = decode_arguments(order, encode_arguments(order, *arguments))
    assert ([dict(counts)], named) == arguments
    with pytest.raises(NotStorable, match=r"argument account .* at \.token"):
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
