"""The text format of transactions."""

import asyncio
import subprocess
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.client import Client, Compare, Delete, Put, Range, Txn
from quorumlog_cli.commands.txn_text import parse_compare, parse_operation, parse_text, split_words
from quorumlog_cli.console.exits import UsageError
from tests.support.etcd import ETCDCTL
from tests.support.saved_text import SAVED


def quoted(data: bytes) -> bytes:
    return b'"' + b"".join(b"\\x%02x" % byte for byte in data) + b'"'


def test_three_blocks() -> None:
    text = b"""mod("k1") > "0"
ver(k2) = 3

put k1 "a b"
get --prefix k

del k1
"""
    assert parse_text(text, is_hex=False) == Txn(
        (Compare("MOD", b"k1", ">", 0), Compare("VERSION", b"k2", "=", 3)),
        (Put(b"k1", b"a b"), Range(b"k", b"l")),
        (Delete(b"k1"),),
    )


@pytest.mark.parametrize(
    ("text", "txn"),
    [
        (b"", Txn()),
        (b"\n\n\n\n\n", Txn()),
        (b"\nput a b", Txn(success=(Put(b"a", b"b"),))),
        (b"\n\nput a b\n", Txn(failure=(Put(b"a", b"b"),))),
        (b"mod(a) = 1", Txn((Compare("MOD", b"a", "=", 1),))),
        (b"mod(a) = 1\r\n\r\nput a b\r\n\r\n", Txn((Compare("MOD", b"a", "=", 1),), (Put(b"a", b"b"),))),
    ],
)
def test_blocks_may_be_empty_or_missing(text: bytes, txn: Txn) -> None:
    assert parse_text(text, is_hex=False) == txn


MOVE = """mod("k1") > "0"
value(owner) = "ann é"

put k1 "a  b"
get k --prefix

del k1
"""


@pytest.mark.parametrize("save", SAVED.values(), ids=SAVED)
def test_the_text_is_the_same_however_it_was_saved(save: Callable[[str], bytes]) -> None:
    assert parse_text(save(MOVE), is_hex=False) == parse_text(MOVE.encode(), is_hex=False)


@pytest.mark.parametrize(
    "text",
    [
        MOVE.replace(" ", "\u00a0").replace("ann\u00a0é", "ann é").replace("a\u00a0\u00a0b", "a  b"),
        MOVE.replace('"\n', '",\n'),
        MOVE.replace("\n", "\u00a0\n"),
    ],
    ids=["no-break spaces", "commas at the ends", "no-break spaces at the ends"],
)
def test_the_text_of_a_web_page(text: str) -> None:
    assert parse_text(text.encode(), is_hex=False) == parse_text(MOVE.encode(), is_hex=False)


def test_the_bytes_of_keys_and_values_stay() -> None:
    assert parse_operation("put 'a\u00a0' \"b,\"") == Put("a\u00a0".encode(), b"b,")
    assert parse_operation("put a b,") == Put(b"a", b"b,")
    assert parse_compare("value(a) = b,") == Compare("VALUE", b"a", "=", b"b,")


def test_text_after_the_third_block_names_its_line() -> None:
    with pytest.raises(UsageError, match="line 4"):
        parse_text(b"\n\n\nput a b\n", is_hex=False)


@pytest.mark.parametrize(
    ("line", "compare"),
    [
        ('mod("k") = "0"', Compare("MOD", b"k", "=", 0)),
        ("  MOD ( k ) == 5  ", Compare("MOD", b"k", "=", 5)),
        ("c(k)!=1", Compare("CREATE", b"k", "!=", 1)),
        ("version('a b') < 2", Compare("VERSION", b"a b", "<", 2)),
        ('val(k) > "x y"', Compare("VALUE", b"k", ">", b"x y")),
        ('value("k)") = ""', Compare("VALUE", b"k)", "=", b"")),
        ("lease(k) = 1f", Compare("LEASE", b"k", "=", 0x1F)),
        ('value(k) = "\\xff\\x00"', Compare("VALUE", b"k", "=", b"\xff\x00")),
    ],
)
def test_comparisons(line: str, compare: Compare) -> None:
    assert parse_compare(line) == compare


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("foo", "does not begin"),
        ("size(k) = 1", "not one of version"),
        ("mod(k = 1", "closing parenthesis"),
        ("mod(k) ~ 1", "closing parenthesis"),
        ("mod(k) = ", "one value"),
        ("mod(k) = 1 2", "one value"),
        ("mod(k) = x", "not a number"),
        ("mod(k) = 99999999999999999999", "64 bits"),
        ("mod() = 1", "key is empty"),
        ('mod("k) = 1', "not closed"),
        ('value(k) = "\\q"', "unknown escape"),
    ],
)
def test_comparisons_refused(line: str, reason: str) -> None:
    with pytest.raises(UsageError, match=reason):
        parse_compare(line)


@pytest.mark.parametrize(
    ("line", "operation"),
    [
        ("put k v", Put(b"k", b"v")),
        ('put k ""', Put(b"k", b"")),
        ("PUT 'a b' \"c\\td\"", Put(b"a b", b"c\td")),
        ("put k --lease 1f --prev-kv v", Put(b"k", b"v", lease=0x1F, prev_kv=True)),
        ("put k --ignore-value --lease=1", Put(b"k", lease=1, ignore_value=True)),
        ("put -- -k -v", Put(b"-k", b"-v")),
        ("get k", Range(b"k")),
        ("get a b --limit 2 --rev 7", Range(b"a", b"b", limit=2, revision=7)),
        ('get "" --prefix', Range(b"\0", b"\0")),
        ("get k --from-key --keys-only", Range(b"k", b"\0", keys_only=True)),
        ("get a b --sort-by modify", Range(b"a", b"b", sort_target="MOD", sort_order="ASCEND")),
        ("get a b --order DESCEND", Range(b"a", b"b", sort_order="DESCEND")),
        ("del a b --range --prev-kv", Delete(b"a", b"b", prev_kv=True)),
        ("del '' --prefix --all", Delete(b"\0", b"\0")),
        ("del a --prefix --all", Delete(b"a", b"b")),
    ],
)
def test_operations(line: str, operation: Put | Range | Delete) -> None:
    assert parse_operation(line) == operation


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("frob k", "not one of put, get, del"),
        ("put k", "value is missing"),
        ("put", "KEY"),
        ("put k v w", "unrecognized"),
        ("put k 'v", "not closed"),
        ("get k --consistency s", "unrecognized"),
        ("del k -h", "unrecognized"),
        ("del a b", "add --range"),
        ("del b a", "add --range"),
        ("del a --range", "needs RANGE_END"),
        ("del a --all", "needs --prefix"),
        ("del '' --prefix", "add --all"),
        ("del '' --from-key", "add --all"),
        (r'del "\x00" --from-key', "add --all"),
    ],
)
def test_operations_refused(line: str, reason: str) -> None:
    with pytest.raises(UsageError, match=reason):
        parse_operation(line)


JSON = ['{"a":"b"}', '["a","b"]', '{"a":{"b":["it\'s",1]}}', r'{"a":"\"\n\u00e9\\"}', '[""]']


@pytest.mark.parametrize("value", JSON)
def test_json_is_taken_as_written(value: str) -> None:
    assert parse_operation(f"put k {value}") == Put(b"k", value.encode())
    assert parse_compare(f"value(k) = {value}") == Compare("VALUE", b"k", "=", value.encode())


def test_the_value_of_an_option_may_be_quoted() -> None:
    assert parse_operation("""put k v --lease="1f" """) == parse_operation("put k v --lease='1f'")
    assert parse_operation('put k v --lease="1f"') == Put(b"k", b"v", lease=0x1F)


@pytest.mark.parametrize(
    "line",
    [
        'put users/"Ann Lee" x',
        "del o'neil's",
        "put k it's",
        'put "a""b" x',
        'put k "a"b',
        'put k {"a": "b"}',
        'get {"a":"b c"}',
        "put k {'a':'b'}",
        'put k a="b"',
        'put -- k --a="b"',
        'put k v --lease="1"f',
        'del "k",',
        'value(a"b") = c',
        'value(k) = a"b"',
        'value(k) = "a"b',
    ],
)
def test_any_other_quote_inside_a_word_is_refused(line: str) -> None:
    with pytest.raises(UsageError, match="a quote inside a word"):
        (parse_compare if line.startswith("value") else parse_operation)(line)


@pytest.mark.slow
@pytest.mark.parametrize("written", [*JSON, r'"a \"b\"\t\xff"', '"a",', r"a\nb"])
async def test_etcdctl_stores_the_same_value(etcd: str, written: str) -> None:
    key = f"txn-text/{written.encode().hex()}"
    text = f"\nput {key} {written}\n\n\n".encode()
    command = [ETCDCTL, "--endpoints", etcd, "txn"]
    await asyncio.to_thread(subprocess.run, command, input=text, check=True, capture_output=True)
    async with Client(etcd) as client:
        [stored] = await client.range(key)
    assert parse_text(text, is_hex=False).success == (Put(stored.key, stored.value),)


def test_hex() -> None:
    txn = parse_text(b"value(6b) = 00ff\n\nput 6b 00\n\nget 6b", is_hex=True)
    assert txn == Txn((Compare("VALUE", b"k", "=", b"\0\xff"),), (Put(b"k", b"\0"),), (Range(b"k"),))


@given(st.binary(min_size=1, max_size=30), st.binary(max_size=30))
def test_any_bytes_can_be_written(key: bytes, value: bytes) -> None:
    text = b"value(%b) = %b\n\nput -- %b %b\n" % (quoted(key), quoted(value), quoted(key), quoted(value))
    assert parse_text(text, is_hex=False) == Txn((Compare("VALUE", key, "=", value),), (Put(key, value),))


@given(
    st.lists(
        st.text(alphabet=st.characters(exclude_characters="'\n\r", exclude_categories=["Cs"]), max_size=8)
    )
)
def test_single_quotes_keep_everything(words: list[str]) -> None:
    assert split_words(" ".join(f"'{word}'" for word in words)) == words


@given(st.binary(max_size=200))
def test_any_input_is_a_transaction_or_a_usage_error(data: bytes) -> None:
    try:
        parse_text(data, is_hex=False)
    except UsageError as error:
        assert str(error).isprintable() or "\n" not in str(error)
