"""Records the surface and the stored data of this checkout, as those of a release.

Run it on the commit of the release. It writes tests/compatibility/data/VERSION, and prints the row for the
table in tests/support/releases.py.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import subprocess
import tempfile
import tomllib
from collections.abc import Iterable
from pathlib import Path

from coordinator.storage import encoding
from kvstore.mvcc import keys
from raft.storage import record
from tests.compatibility import DATA, archives
from tests.compatibility.nodes import fixed_ports
from tests.compatibility.scenarios import SCENARIOS, Scenario
from tests.compatibility.surface import PARTS
from tests.compatibility.surface.facts import recorded
from tests.support import ROOT
from tests.support.releases import RELEASES, Formats


def current_formats() -> Formats:
    def newest(module: object, prefix: str) -> int:
        values = (value for name, value in vars(module).items() if name.startswith(prefix))
        return max(value for value in values if isinstance(value, int))

    return Formats(newest(record, "FORMAT"), newest(keys, "FORMAT"), encoding.VERSION)


def record_surface(data: Path) -> None:
    for part, describe in PARTS.items():
        earlier = {fact for release in RELEASES for fact in recorded(release, part)}
        facts = sorted(set(describe()) - earlier)
        (data / f"{part}.txt").write_text("".join(f"{fact}\n" for fact in facts), "utf-8")
        print(f"{part}: {len(facts)} new facts", flush=True)


async def record_data(data: Path, scenarios: Iterable[Scenario]) -> None:
    async with fixed_ports():
        for scenario in scenarios:
            archive = scenario.archive(data)
            with tempfile.TemporaryDirectory() as directory:
                archives.pack(Path(directory), await scenario.create(Path(directory)), archive)
            print(f"{archive.name}: {archive.stat().st_size} bytes", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser("python -m tests.compatibility.record", description=__doc__)
    parser.parse_args()
    version = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["version"]
    if version in (release.version for release in RELEASES):
        parser.error(f"{version} is already released. Set the new version in pyproject.toml first")
    commit = subprocess.check_output(["git", "rev-parse", "--short", "HEAD"], cwd=ROOT, text=True).strip()
    with tempfile.TemporaryDirectory() as directory:
        record_surface(Path(directory))
        asyncio.run(record_data(Path(directory), SCENARIOS))
        shutil.copytree(directory, DATA / version, dirs_exist_ok=True)
    print("Add this row to RELEASES in tests/support/releases.py:")
    print(f'    Release("{version}", "{commit}", {current_formats()}),')


if __name__ == "__main__":
    main()
