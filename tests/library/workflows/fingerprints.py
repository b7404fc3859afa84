"""Values that look alike, and their fingerprints."""

import json
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from itertools import count, permutations
from pathlib import Path
from types import SimpleNamespace

from pydantic import BaseModel

from quorumlog.workflows.determinism.fingerprints import Inputs, JournalValues
from quorumlog.workflows.determinism.inputs import named_arguments
from quorumlog.workflows.migrations.digests import digest_of_call

TICKS = count(1_800_000_000)


@dataclass(eq=False)
class Node:
    number: int
    neighbours: set[Node] = field(init=False)

    def __post_init__(self) -> None:
        self.neighbours = {self}


class Open(BaseModel, extra="allow"):
    id: int = 0


VALUES = {
    "extra field": lambda n: Open(more=n),
    "extra fields": lambda n: [Open(more=n) for _ in range(100)],
    "error": lambda n: ValueError(n),
    "string": lambda n: f"{n}.pdf",
    "long string": lambda n: "x" * 1_000 + str(n),
    "date": lambda n: date(2026, 1, 1 + n),
    "time": lambda n: datetime(2026, 1, 1, n, tzinfo=UTC),
    "Unix time": lambda n: 1_800_000_000 + n,
    "float": lambda n: n / 7,
    "decimal": lambda n: Decimal(n),
    "path": lambda n: Path(f"{n}.pdf"),
    "bytes": lambda n: bytes([n]),
    "namespace": lambda n: SimpleNamespace(id=n),
    "signed URL": lambda n: f"https://files/get?id={n}&signature={next(TICKS)}",
    "order": lambda n: [*permutations("abc")][n],
    "grid": lambda n: divmod(n, 2),
    "cycle": Node,
    "closure": lambda n: lambda: n,
    "large list": lambda n: [*range(500), n],
    "large set": lambda n: {*range(10, 500), n},
    "large dict": lambda n: {f"item {i}": i * n for i in range(500)},
    "rows": lambda n: [{"id": i, "tags": ["a", i * n], "day": date.min} for i in range(500)],
    "uneven rows": lambda n: [{f"column {i}": n} for i in range(100)],
}


def take(key: object = None, other: object = None) -> None: ...


def inputs_of(*arguments: object, function=take, gid: str = "1", journal: object = ()) -> Inputs:
    digest = digest_of_call(gid, function, arguments)
    values = JournalValues(gid, json.dumps(journal))
    return Inputs(values, take, digest, named_arguments(function, arguments))
