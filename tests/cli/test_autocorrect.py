"""Dashes, quotes and blanks that a text program has replaced are refused, not taken for keys and values."""

# ruff: noqa: RUF001 - characters that look like others are what this is about

import pytest

from kvstore.client import Compare, Delete, Put
from quorumlog._text.autocorrect import intended_option, intended_quoting
from quorumlog_cli.commands.txn_text import parse_compare, parse_operation
from quorumlog_cli.console.exits import UsageError
from quorumlog_cli.main import main


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("—prefix", "--prefix"),  # an em dash, as for two hyphens
        ("–prefix", "--prefix"),  # an en dash
        ("−−prefix", "--prefix"),  # minus signs
        ("–-prefix", "--prefix"),
        ("—limit=5", "--limit=5"),
        ("–o", "-o"),
        ("\u00a0--prefix", "--prefix"),
        ("user/\u00a0--prefix", "user/ --prefix"),
        ("user/", None),
        ("— a quote", None),
        ("—", None),
        ("−5", None),
        ("a—b", None),
        ("10\u00a0€", None),
    ],
)
def test_the_option_that_was_meant(typed: str, meant: str | None) -> None:
    assert intended_option(typed) == meant


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("“old”", '"old"'),
        ("‘a b’ c", '"a b"'),
        ("„old“", '"old"'),
        ("don’t", None),
        ('"“"', None),
        ("", None),
    ],
)
def test_the_quotes_that_were_meant(text: str, meant: str | None) -> None:
    assert intended_quoting(text) == meant


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (("del", "user/", "—prefix"), ("'—prefix'", "did you mean '--prefix'?", "after --")),
        (("del", "user/", "\u00a0--prefix"), ("'\\xa0--prefix'", "did you mean '--prefix'?", "after --")),
        (("watch", "user/", "—prefix"), ("'—prefix'", "did you mean '--prefix'?", "with --hex")),
        (("txn", "--then", "del user/ —prefix"), ("'—prefix'", "did you mean '--prefix'?", "after --")),
        (("—endpoints=h:1", "get", "k"), ("'—endpoints=h:1'", "did you mean '--endpoints=h:1'?")),
        (("put", "k", "“a", "b”"), ("unrecognized arguments: b”", "straight quotes")),
    ],
)
def test_what_was_typed_and_what_was_meant(
    arguments: tuple[str, ...], says: tuple[str, ...], capsys: pytest.CaptureFixture[str]
) -> None:
    try:
        status: object = main(arguments)
    except SystemExit as end:
        status = end.code
    said = capsys.readouterr().err
    assert status == 2 and said.count("\n") == 1
    assert all(part in said for part in says), said


def test_a_key_may_begin_with_such_a_dash() -> None:
    assert parse_operation("del --range -- user/ —prefix") == Delete(b"user/", "—prefix".encode())


@pytest.mark.parametrize(
    "line", ["value(k) = “old”", "value(k) = ‘old’", "value(“k”) = old", 'value(k) = "old”', "mod(k) = “0”"]
)
def test_typographic_quotes_in_a_comparison(line: str) -> None:
    with pytest.raises(UsageError, match="typographic quote"):
        parse_compare(line)


def test_typographic_quotes_as_text() -> None:
    assert parse_compare('value(k) = "“old”"') == Compare("VALUE", b"k", "=", "“old”".encode())
    assert parse_operation("put k don’t") == Put(b"k", "don’t".encode())
