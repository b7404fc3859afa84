"""What a journal stores of a step's inputs."""

from functools import partial
from types import SimpleNamespace

import pytest
from pydantic import AnyUrl, SecretStr

from tests.library.workflows.fingerprints import VALUES, inputs_of


def stored(*arguments, **options) -> str:
    return inputs_of(*arguments, **options).fingerprint.encode()


@pytest.mark.parametrize("kind", VALUES)
def test_data_is_compared_exactly(kind: str) -> None:
    first, again, other = (inputs_of(VALUES[kind](n)).fingerprint.data for n in (1, 1, 2))
    assert first == again != other


@pytest.mark.parametrize("size", [3, 300])
def test_the_order_within_a_dict_or_a_set_does_not_count(size: int) -> None:
    items = [(f"item {n}", n) for n in range(size)] + [("token", "a"), ("password", "b")]
    assert stored(dict(items)) == stored(dict(items[::-1]))
    assert stored({8 * n for n in range(size)}) == stored({8 * n for n in reversed(range(size))})


def test_the_format_is_fixed() -> None:
    assert (
        stored({"euros": 9, "at": 1.5}, "https://shop/orders")
        == ":=,52LS+RCt,yVZAO1nO,gtAgobCR,J8+e8VMx,hC0UUiYq,SzS59EuruUUfDU6l,6gKpcdJI"
    )


def test_a_host_is_no_data_but_tells_steps_apart() -> None:
    first, second = (inputs_of(f"https://{host}/orders").fingerprint for host in "ab")
    assert first.data == second.data and first.locations != second.locations


CREDENTIALS = {
    "parameter": lambda secret: stored(secret, function=lambda api_key: 1),
    "header": lambda secret: stored({"Authorization": secret}),
    "pair": lambda secret: stored([("Authorization", secret)]),
    "partial": lambda secret: stored(function=partial(lambda password: 1, secret)),
    "keyword": lambda secret: stored(function=partial(lambda password: 1, password=secret)),
    "closure": lambda secret: stored(function=lambda: len(secret)),
    "default": lambda secret: stored(function=lambda token=secret: 1),
    "user info": lambda secret: stored(f"https://ada:{secret}@files/"),
    "query": lambda secret: stored(f"https://files/?token={secret}"),
    "attribute": lambda secret: stored(SimpleNamespace(password=secret)),
    "URL object": lambda secret: stored(AnyUrl(f"postgres://ada:{secret}@db/")),
    "large list": lambda secret: stored([*range(100), {"password": secret}]),
    "large dict": lambda secret: stored({f"item {n}": n for n in range(100)} | {"password": secret}),
    "rows": lambda secret: stored([{"id": n, "token": secret} for n in range(100)]),
    "pairs": lambda secret: stored([("token", secret)] * 100),
    "URLs": lambda secret: stored([f"https://files/{n}?token={secret}" for n in range(100)]),
    "SecretStr": lambda secret: stored(SecretStr(secret)),
}


@pytest.mark.parametrize("form", CREDENTIALS)
def test_nothing_is_stored_of_a_credential(form: str) -> None:
    assert CREDENTIALS[form]("one") == CREDENTIALS[form]("two")


def test_a_credential_that_the_journal_has_is_data() -> None:
    assert stored({"token": "a"}, journal=["a", "b"]) != stored({"token": "b"}, journal=["a", "b"])


@pytest.mark.parametrize("pin", ["4711", 4711, b"4711"])
@pytest.mark.parametrize(
    "shape", [lambda *both: both, lambda *both: [[*both], both[1]]], ids=["arguments", "a list"]
)
def test_a_secret_under_an_ordinary_name_cannot_be_guessed_without_the_other_values(pin, shape) -> None:
    """No hash stays the same if only the value beside it changes."""
    first, second = (inputs_of(*shape(pin, other)).fingerprint for other in ("unknown", "another"))
    assert not first.values
    assert all(ours != theirs for ours, theirs in zip(first[:-2], second[:-2], strict=True) if ours)


def test_hashes_differ_between_workflows() -> None:
    assert stored(90) != stored(90, gid="2")


def test_any_value_has_a_fingerprint() -> None:
    circle: list = []
    circle += [circle] * 100
    deep: list = []
    for _ in range(2_000):
        deep = [deep]
    for value in (circle, deep, float("nan"), 10**5_000, [10**5_000] * 100, "\ud800", {1: 2, None: 3}):
        assert stored(value)
