"""The Python names, the gRPC API and the flags of each release still exist."""

from __future__ import annotations

import argparse
from functools import cache
from pathlib import Path

import pytest

import ngrpc
from tests.compatibility import record
from tests.compatibility.surface import PARTS
from tests.compatibility.surface.facts import broken, recorded
from tests.compatibility.surface.flags import describe_parser
from tests.support.releases import RELEASES, Release


@cache
def current(part: str) -> set[str]:
    return set(PARTS[part]())


@pytest.mark.parametrize("release", RELEASES, ids=str)
@pytest.mark.parametrize("part", PARTS)
def test_nothing_is_broken(part: str, release: Release) -> None:
    facts = recorded(release, part)
    if ngrpc.WHY_GRPCIO:  # without the compiled module, most of these names are grpcio's own classes
        facts = [fact for fact in facts if not fact.startswith("ngrpc.")]
    faults = list(broken(facts, current(part)))
    assert not faults, "\n".join(faults)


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
    ("fact", "is_recorded"),
    [
        ("raft.Shown", True),
        ("raft.Shown.quoted(self, a)", True),
        ("raft.Node.quoted", True),
        ("raft.Node.stop(self, *, hard=..., more=...)", True),
        ("raft.Hidden is caught as Shown", False),
        ("raft.Hidden.quoted", False),
        ("raft.Shown.prose", False),
        ("raft.Node.quote", False),
    ],
)
def test_a_new_name_is_recorded_only_if_the_manual_has_it(
    fact: str, is_recorded: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(record, "manual", lambda: ["```python\nShown()\n```\nprose `x.quoted()` prose `y`"])
    monkeypatch.setattr(record, "PARTS", {"names": lambda: [fact], "flags": lambda: ["x --new"]})
    record.record_surface(tmp_path)
    assert (tmp_path / "names.txt").read_text("utf-8").splitlines() == [fact] * is_recorded
    assert (tmp_path / "flags.txt").read_text("utf-8") == "x --new\n"


def test_how_a_command_is_described() -> None:
    parser = argparse.ArgumentParser(add_help=False)
    get = parser.add_subparsers().add_parser("get", add_help=False)
    get.add_argument("--prefix", action="store_true")
    get.add_argument("-o", choices=["json"])
    facts = ["x", "x get", "x get --prefix", "x get -o VALUE", "x get -o json"]
    assert list(describe_parser("x", parser)) == facts
