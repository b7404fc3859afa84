"""What callers may pass, and how a wrong argument is named."""

from typing import Any

import pytest

from kvstore.client import Client, Compare, Delete, Put, Range, Txn, prefix_range


def test_text_is_utf_8() -> None:
    for text, data in (("ключ", "ключ".encode()), (b"\xff", b"\xff")):
        assert Put(text, text).to_request() == Put(data, data).to_request()
        assert Range(text, text).to_request() == Range(data, data).to_request()
        assert Delete(text, text).to_request() == Delete(data, data).to_request()
        compare = Compare("VALUE", text, "=", text, text)
        assert compare.to_request() == Compare("VALUE", data, "=", data, data).to_request()
        assert prefix_range(text) == prefix_range(data)


@pytest.mark.parametrize(
    ("operation", "error"),
    [
        (Put(5), "key must be str or bytes, not int"),
        (Put("k", None), "value must be str or bytes, not NoneType"),
        (Put("k", "\udcff"), "value cannot be encoded as UTF-8"),
        (Put("k", lease="7"), "lease: 'str'"),
        (Put("k", lease=2**63), "lease: .*out of range"),
        (Range("k", 5), "range_end must be"),
        (Range("k", sort_order="ASC"), 'sort_order: .*"ASC"'),
        (Txn().then([Put("k")]), "an operation must be a Put, Range, Delete or Txn, not list"),
        (Txn().when([Compare("MOD", "k", "=", 0)]), "a condition must be a Compare, not list"),
    ],
)
def test_an_error_names_the_argument(operation: Any, error: str) -> None:
    with pytest.raises((TypeError, ValueError), match=error):
        operation.to_request()


async def test_errors_come_before_anything_is_sent() -> None:
    client = Client("127.0.0.1:1")  # not even open
    for call, error in (
        (client.delete_prefix(""), "prefix is empty"),
        (client.txn([Put("k")]), "txn must be a Txn, not list"),
        (client.member_remove("n1"), "member_id: "),
        (client.member_add([5]), "peer_urls: "),
        (client.get("k", timeout_s="5"), "timeout_s must be a number"),
        (client.get("k", timeout_s=0), "timeout_s must be greater than 0"),
    ):
        with pytest.raises((TypeError, ValueError), match=error):
            await call


@pytest.mark.parametrize("words", [("version", "="), ("VERSION", "=="), ("VALUE", "=")])
def test_a_comparison_that_makes_no_sense(words: tuple[str, str]) -> None:
    with pytest.raises(ValueError, match=r"is not one of|cannot be compared"):
        Compare(words[0], "k", words[1], 0)
