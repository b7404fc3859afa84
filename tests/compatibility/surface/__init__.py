"""The public interfaces, each as a set of facts: lines of text that must remain true.

A release's file has only the facts that no earlier release had, and of new Python names only the
public ones.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from tests.compatibility.surface import flags, names, protobuf

PARTS: dict[str, Callable[[], Iterable[str]]] = {
    "names": names.describe,
    "grpc": protobuf.describe,
    "flags": flags.describe,
}
