"""Resolves requirements offline, from the metadata of the distributions in the development environment."""

from collections.abc import Iterable
from importlib import metadata

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name


def needed_distributions(requirements: Iterable[str]) -> set[str]:
    """Return the names of the distributions that pip would install for the requirements: their closure."""
    pending, seen = _applicable(requirements, extras=set()), set()
    while pending:
        wanted = pending.pop()
        key = (canonicalize_name(wanted.name), frozenset(wanted.extras))
        if key not in seen:
            seen.add(key)
            pending += _applicable(metadata.requires(wanted.name) or [], wanted.extras)
    return {name for name, _ in seen}


def _applicable(requirements: Iterable[str], extras: set[str]) -> list[Requirement]:
    return [
        each
        for each in map(Requirement, requirements)
        if each.marker is None or any(each.marker.evaluate({"extra": extra}) for extra in extras or {""})
    ]
