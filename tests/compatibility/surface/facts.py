"""Reads recorded facts, and finds those that are no longer true."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

from tests.compatibility import DATA
from tests.compatibility.surface.signatures import accepts_calls_of, from_text
from tests.support.releases import Release


def recorded(release: Release, part: str) -> list[str]:
    return (DATA / release.version / f"{part}.txt").read_text("utf-8").splitlines()


def broken(facts: Iterable[str], current: Collection[str]) -> Iterator[str]:
    """Yield a message for each fact that is not among the current ones. A signature may have grown."""
    signatures = dict(filter(None, map(_as_call, current)))
    for fact in facts:
        if fact in current:
            continue
        name, old = _as_call(fact) or ("", "")
        if name not in signatures:
            yield f"no longer true: {fact}"
        elif not accepts_calls_of(from_text(signatures[name]), from_text(old)):
            yield f"{fact} has become {signatures[name]}"


def _as_call(fact: str) -> tuple[str, str] | None:
    """Return the name and the signature, if the fact is one about a call."""
    name, parenthesis, rest = fact.partition("(")
    return (name, parenthesis + rest) if parenthesis and " " not in name else None
