"""Compares the JSON of a benchmark with the fields that bench/README.md documents."""

from pathlib import Path
from typing import Any

DOCUMENT = (Path(__file__).parents[2] / "bench" / "README.md").read_text(encoding="utf-8")


def names_in(value: Any) -> set[str]:
    """All keys of an object and of what is in it, but those that are data: reasons and operations."""
    if isinstance(value, list):
        return set().union(*map(names_in, value))
    if not isinstance(value, dict):
        return set()
    inner = {name: one for name, one in value.items() if name not in ("versions", "settings", "servers")}
    if "by_op" in value:
        inner["by_op"] = list(value["by_op"].values())
    return set(inner) | set().union(*map(names_in, inner.values()))


def undocumented(report: dict[str, Any]) -> set[str]:
    return {name for name in names_in(report) | {"settings", "servers"} if f"`{name}`" not in DOCUMENT}
