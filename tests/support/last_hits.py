"""The seeds in which tests last found their planted bugs.

A search tries that seed first and then all others, so a stale entry only costs time. Tests note their hits
in pytest's cache directory. After a run, `python -m tests.support.last_hits` copies them to last_hits.json.
"""

import json
import os
from pathlib import Path

from tests.support import ROOT

RECORDED = Path(__file__).with_suffix(".json")
NOTED = ROOT / ".pytest_cache" / "hits.jsonl"


def last_hit_first(seeds: range) -> list[int]:
    """Return the seeds in the order in which the running test should try them."""
    last = json.loads(RECORDED.read_text()).get(_running_test())
    return sorted(seeds, key=lambda seed: seed != last)


def note_hit(seed: int) -> None:
    NOTED.parent.mkdir(exist_ok=True)
    with NOTED.open("a") as file:
        file.write(json.dumps([_running_test(), seed]) + "\n")


def record_hits() -> None:
    hits = json.loads(RECORDED.read_text()) | dict(map(json.loads, NOTED.read_text().splitlines()))
    useful = {test: seed for test, seed in hits.items() if seed > 0}
    RECORDED.write_text(json.dumps(useful, indent=2, sort_keys=True) + "\n")
    NOTED.write_text("")


def _running_test() -> str:
    return os.environ["PYTEST_CURRENT_TEST"].removesuffix(" (call)")


if __name__ == "__main__":
    record_hits()
