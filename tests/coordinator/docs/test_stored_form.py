"""design/coordinator.md lists all stored fields. This test fails after a change, as a reminder of
older versions."""

import re
from pathlib import Path

from coordinator.execution.removals import removal_write
from coordinator.storage import encoding, keys, records
from coordinator.storage.records import Stored
from coordinator.transaction import (
    Attempt,
    Result,
    Status,
    Transaction,
)
from tests.coordinator.samples import FULL

PAGE = (Path(__file__).parents[3] / "design" / "coordinator.md").read_text()


def rows(heading: str) -> dict[str, set[str]]:
    """Return the table below a heading: the names in the first column with those in the second."""
    table = PAGE.split(f"| {heading} |", 1)[1].split("\n\n", 1)[0]
    found = {}
    for first, second in re.findall(r"^\| (`.*?) \| (.*) \|$", table, re.M):
        names = set(re.findall(r"`([a-z_]+)`", second))
        found.update({name: names for name in re.findall(r"`(.+?)`", first)})
    return found


def test_the_version() -> None:
    assert f"\nVersion {encoding.VERSION}. All keys begin with `{keys.PREFIX}`" in PAGE


def test_every_key() -> None:
    listed = set(rows("key"))
    assert listed == set(re.findall(rf"^    {keys.PREFIX}(\S+)", keys.__doc__, re.M))


def test_every_field() -> None:
    puts = Stored(FULL).update().puts
    attempt = Attempt(1, "01", "action", "n1", 1, 1, 1, Result.DONE)
    update = records.Stored(FULL, 1, {}).update([attempt])
    state = encoding.decode(update.puts["quorumlog/tx/g/g/state"])
    fields = rows("field of `state`")
    prepared = encoding.state_fields(Transaction("g", "tcc", Status.PREPARED, 0, 0), ())
    assert set(fields) == {*state, *prepared}
    assert fields["calls"] == set(state["calls"]["01/action"])
    names = rows("key")
    assert names["g/GID/request"] == set(encoding.decode(puts["quorumlog/tx/g/g/request"]))
    assert names["g/GID/branch/ID"] == set(encoding.decode(records.branch_put("g", FULL.branches[0])[1]))
    outcome = removal_write(records.Stored(FULL, 1, {}), 1).puts["quorumlog/tx/g/g/state"]
    assert names["g/GID/state"] == set(encoding.decode(outcome))
