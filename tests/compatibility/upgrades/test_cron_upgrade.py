"""Nodes of release 0.3.0 and of this one agree on when a stored schedule is due."""

from __future__ import annotations

import importlib.util
import random
import sys
from datetime import datetime

import pytest

from coordinator import cron
from tests.support.releases import BEFORE_JOURNALS

CLOCK_CHANGES = {
    "UTC": ["2028-02-29T00:00Z", "2027-01-01T00:00Z"],
    "Europe/Berlin": ["2027-03-28T01:00Z", "2027-10-31T01:00Z"],
    "America/Santiago": ["2026-04-05T03:00Z", "2026-09-06T04:00Z"],  # at midnight
    "America/Havana": ["2027-03-14T05:00Z", "2027-11-07T05:00Z"],
    "Australia/Lord_Howe": ["2027-04-03T15:00Z", "2027-10-02T15:30Z"],  # by half an hour
}
VALUES = [
    [*map(str, range(60)), "05"],
    [*map(str, range(24)), *"00112233"],
    [*map(str, range(1, 32))],
    [*map(str, range(1, 13)), "jan", "FEB", "Mar", "jul", "oct", "dec"],
    [*"01234567", "sun", "MON", "Wed", "fri", "sat"],
]


@pytest.fixture
def released(tmp_path, monkeypatch):
    BEFORE_JOURNALS.unpack(tmp_path)
    spec = importlib.util.spec_from_file_location("released_cron", tmp_path / "coordinator/cron.py")
    module = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, spec.name, module)
    spec.loader.exec_module(module)
    return module


def expression(dice: random.Random) -> str:
    def term(values: list[str]) -> str:
        span = dice.choice(["*", dice.choice(values), f"{dice.choice(values)}-{dice.choice(values)}"])
        return span + dice.choice(["", "", f"/{dice.choice([1, 2, 3, 7, 15, 100])}"])

    fields = [",".join(term(values) for _ in range(dice.choice([1, 1, 2]))) for values in VALUES]
    fields = ["*" if dice.random() < 0.4 else field for field in fields]
    if dice.random() < 0.9:  # a day with 1,440 times takes long to compute
        fields[0] = dice.choice(["0", "30", "59", "*/30"])
    line = " ".join(fields)
    if dice.random() < 0.2:
        at = dice.randrange(len(line))
        line = line[:at] + dice.choice("*/-,0 L#?") + line[at + dice.randrange(2) :]
    return line


def parsed(module, line: str, zone: str):
    try:
        return module.parse(line, zone)
    except ValueError as error:
        return str(error)


@pytest.mark.slow
def test_random_expressions(released) -> None:
    count = 3_000
    dice, compared = random.Random(count), 0
    nicknames = ["@hourly", "@DAILY", "@midnight", "@weekly", "@monthly", "@yearly", "@annually", "@every 7m"]
    for line in (*nicknames, *(expression(dice) for _ in range(count))):
        zone = dice.choice([*CLOCK_CHANGES])
        new, old = parsed(cron, line, zone), parsed(released, line, zone)
        if isinstance(new, str):
            assert isinstance(old, str), f"{line!r} may be stored, and is now refused: {new}"
            continue
        stored = parsed(released, cron.normalize(line), zone)
        if isinstance(stored, str):
            assert "never comes" in stored, f"an older node cannot read {line!r}"  # it searches eight years
            continue
        for change in CLOCK_CHANGES[zone] * 3:
            at = int(datetime.fromisoformat(change).timestamp()) + dice.randrange(-8, 9) * 900
            at += dice.choice([-1, 0, 0, 1, dice.randrange(10**7)])
            for times in (stored,) if isinstance(old, str) else (stored, old):
                try:
                    expected = times.until(at), times.after(at)
                except LookupError:  # likewise
                    continue
                assert (new.until(at), new.after(at)) == expected, (line, zone, at)
                compared += 1
    assert compared > 3 * count
