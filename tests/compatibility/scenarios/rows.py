"""The state directory of a RowMachine, with each form of row, old refusals and a proposal id."""

from __future__ import annotations

from contextlib import closing
from decimal import Decimal
from pathlib import Path
from typing import Any

import raft
from raft.common.proposal_ids import attach_id
from tests.raft.row_machine.machines import flush, opened, run

WITH_ID = attach_id(f"{0:016x}-{0:024x}", b'["store"]')


def apply(rows: raft.Rows, command: list) -> object:
    if not command:
        raise raft.Refused("empty")
    rows.update({"plain": {"é": [1, None]}, "float": [0.1, 1e16], "tagged": {1: Decimal("1.50")}})
    return len(rows), "stored"


async def create(directory: Path) -> Any:
    with closing(opened(directory / "state", apply)) as machine:
        run(machine, WITH_ID, *[[]] * 5000)
        flush(machine)
    return answers(directory)


def answers(directory: Path) -> list[str]:
    with closing(opened(directory / "state", lambda *_: None)) as machine:
        refused = [machine._replica.is_refused(raft.Command(index, 1, b"[]")) for index in (1, 2, 5001)]
        return [machine.digest(), repr(dict(machine.state)), repr(refused), repr(*run(machine, WITH_ID)[0])]
