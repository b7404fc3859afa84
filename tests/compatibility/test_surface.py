"""The Python names, the gRPC API and the flags of the previous release's manual still exist."""

import argparse
from pathlib import Path

import pytest

import ngrpc
from tests.compatibility import changelog, surface
from tests.compatibility.surface import manual
from tests.compatibility.surface.facts import broken, code_words
from tests.compatibility.surface.flags import describe_parser


def test_nothing_is_removed_unless_the_changelog_names_it() -> None:
    facts = surface.RECORD.read_text("utf-8").splitlines()
    if ngrpc.WHY_GRPCIO:  # without the compiled module, most of these names are grpcio's own classes
        facts = [fact for fact in facts if not fact.startswith("ngrpc.")]
    faults = sorted({*broken(facts, surface.current(), code_words(changelog.unreleased()))})
    assert facts and not faults, "\n".join(faults)


@pytest.mark.parametrize(
    ("old", "new", "is_compatible"),
    [
        ("f(a)", "f(a, b=..., *, c=...)", True),
        ("f(a, *, b)", "f(a, b=...)", True),
        ("f(a, /)", "f(b)", True),
        ("f(a, *, b=...)", "f(*args, **kwargs)", True),
        ("f(a)", "g(a)", False),
        ("f(a)", "f(b)", False),
        ("f(a)", "f(a, /)", False),
        ("f(a)", "f(a, *, b)", False),
        ("f(a, b)", "f(b, a)", False),
        ("f(a, b=...)", "f(a)", False),
        ("f(a, b=...)", "f(a, b)", False),
        ("f(a, b=...)", "f(a, *, b=...)", False),
        ("f(a, b=...)", "f(a, c=..., b=...)", False),
        ("LIMITS = (1, 2)", "LIMITS = (1, 3)", False),
    ],
)
def test_which_changes_are_compatible(old: str, new: str, is_compatible: bool) -> None:
    assert (not list(broken([old], {new}))) == is_compatible


@pytest.mark.parametrize(
    ("old", "is_excused"),
    [
        ("m.Gone.method(self)", True),
        ("m.Kept.gone", True),
        ("m.Kept.f(a, *, gone=...)", True),
        ("x put --force", True),
        ("x get --old-flag VALUE", True),
        ("m.Kept.prose", False),
        ("m.Other.gone", False),
        ("m.Kept.f(a, *, gone=..., other=...)", False),
        ("m.Kept.LIMIT = 2", False),
        ("x get --old", False),
        ("x get put", False),
    ],
)
def test_which_removals_the_changelog_excuses(old: str, is_excused: bool) -> None:
    announced = code_words("`Gone`, `Kept.gone`, `LIMIT`, `x put` and `x get --old-flag` are prose no more.")
    current = {"m.Kept.f(a)", "m.Kept.LIMIT = 1", "x get"}
    assert (not list(broken([old], current, announced))) == is_excused


def test_only_what_the_manual_shows_is_recorded(tmp_path: Path) -> None:
    for folder, name, text in (
        ("", "README", "```python\nShown(a=1)\n```"),
        ("ngrpc", "README", ""),
        ("docs", "page", "prose `x.quoted()` prose `x --new-flag`"),
        ("docs", "upgrading", "`Former`"),
    ):
        (tmp_path / folder).mkdir(exist_ok=True)
        (tmp_path / folder / f"{name}.md").write_text(text)
    words = manual.words(tmp_path)
    shown = ["raft.Shown", "raft.Shown.quoted(self, b=..., *, a=..., c)"]
    hidden = ["raft.Former", "raft.Hidden.quoted", "raft.Shown.prose", "raft.Shown is caught as Hidden"]
    assert [*manual.shown_names(shown + hidden, words)] == shown
    assert [*manual.shown_names(["raft.Shown(*, a=..., hidden=...)"], words)] == ["raft.Shown(*, a=...)"]
    assert [*manual.shown_flags(["x --new-flag VALUE", "x --new"], words)] == ["x --new-flag VALUE"]


def test_how_a_command_is_described() -> None:
    parser = argparse.ArgumentParser(add_help=False)
    get = parser.add_subparsers().add_parser("get", add_help=False)
    get.add_argument("--prefix", action="store_true")
    get.add_argument("-o", choices=["json"])
    facts = ["x", "x get", "x get --prefix", "x get -o VALUE", "x get -o json"]
    assert list(describe_parser("x", parser)) == facts
