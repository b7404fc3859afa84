"""Records the surface and the stored data of this checkout, as those of a release.

Run it on the commit of the release. It writes tests/compatibility/data/VERSION, replaces the record of the
manual, raises the version, and prints the row for the table in tests/support/releases.py.
"""

import argparse
import asyncio
import shutil
import subprocess
import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path

from coordinator.storage import encoding
from kvstore.mvcc import keys
from raft.storage import record
from tests.compatibility import DATA, archives, surface
from tests.compatibility.nodes import fixed_ports
from tests.compatibility.scenarios import SCENARIOS, Scenario
from tests.compatibility.versions import PROJECTS, begin_next_version, version_of
from tests.support import ROOT
from tests.support.releases import RELEASES, Formats


def current_formats() -> Formats:
    def newest(module: object, prefix: str) -> int:
        values = (value for name, value in vars(module).items() if name.startswith(prefix))
        return max(value for value in values if isinstance(value, int))

    return Formats(newest(record, "FORMAT"), newest(keys, "FORMAT"), encoding.VERSION)


async def record_data(data: Path, scenarios: Iterable[Scenario]) -> None:
    async with fixed_ports():
        for scenario in scenarios:
            archive = scenario.archive(data)
            with tempfile.TemporaryDirectory() as directory:
                archives.pack(Path(directory), await scenario.create(Path(directory)), archive)
            print(f"{archive.name}: {archive.stat().st_size} bytes", flush=True)


def current_commit() -> str:
    return subprocess.check_output(["git", "rev-parse", "--short", "HEAD"], cwd=ROOT, text=True).strip()


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser("python -m tests.compatibility.record", description=__doc__)
    parser.parse_args(arguments)
    version = version_of(ROOT / PROJECTS[0])
    if version.is_prerelease or str(version) in (release.version for release in RELEASES):
        parser.error(f"{version} is not a new release. Set the version in {' and '.join(PROJECTS)} first")
    commit = current_commit()
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(record_data(Path(directory), (each for each in SCENARIOS if each.create)))
        shutil.copytree(directory, DATA / str(version), dirs_exist_ok=True)
    surface.RECORD.write_text("".join(f"{fact}\n" for fact in surface.public()), "utf-8")
    print(f"The version is now {begin_next_version(ROOT, version)}.")
    print("Add this row to RELEASES in tests/support/releases.py:")
    print(f'    Release("{version}", "{commit}", {current_formats()}),')


if __name__ == "__main__":
    main()
