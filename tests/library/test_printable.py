"""No untrusted text reaches a terminal, log or page unescaped."""

import os

import pytest

from quorumlog._text.printable import abbreviated, printable, printable_lines


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("plain \u00e9\u4e2d\u3000\U0001f468\u200d\U0001f469", None),
        ("C:\\x1b", None),
        ("\x1b]0;title\x07", r"\x1b]0;title\x07"),
        ("\x9b2J\x7f\0", r"\x9b2J\x7f\x00"),
        ("a\r\nb\tc", r"a\r\nb\tc"),
        ("user\u202egnp.exe\u2066", r"user\u202egnp.exe\u2066"),
        ("\ufeffa\u2028b", r"\ufeffa\u2028b"),
        (os.fsdecode(b"caf\xe9\x9b"), r"caf\xe9\x9b"),
        ("\ud800", r"\ud800"),
    ],
)
def test_active_characters_are_escaped(text: str, shown: str | None) -> None:
    assert printable(text) == (text if shown is None else shown)
    assert printable(printable(text)) == printable(text)
    printable(text).encode()


def test_lines_stay_lines() -> None:
    assert printable_lines("a\tb\r\n\x1b[1mc") == "a\tb\\r\n\\x1b[1mc"


def test_a_cut_is_never_inside_a_character() -> None:
    assert abbreviated("你好".encode(), 5) == "你..."
    assert abbreviated("你好".encode()[:5], 5) == r"你\xe5\xa5"
