"""Trouble with one file never costs data.

Each file and folder of a real data directory in turn gets each kind of trouble. The log is compacted, so it
cannot rebuild the state, and all members of a cluster get the same trouble, so none can help another. They
are started twice. Then they have all their keys. Or they refuse and name the file, and putting that file back
brings all keys back. To refuse is to exit, to wait without serving, or to fail the reads of a damaged value.

No member can tell in these cases, which are therefore left out:

* A crash, and then damage to what the log got in its last 100 ms. The high-water file does not cover that
  yet, so it looks like a torn write, which was never acknowledged. The members here stop cleanly.
* The whole data directory is missing or empty. That is what a first start finds.
"""

import asyncio
import re
import shutil
from pathlib import Path

import pytest

from raft import inspect_directory
from tests.server.damaged_files.subjects import DATA, JsonProgram, Store
from tests.support.file_troubles import TROUBLES, can_have, permissions_enforced, put_back

SUBJECTS = {
    "one member": lambda path: Store(path, 1),
    "three members": lambda path: Store(path, 3, "--auto-join"),
    "JsonMachine": JsonProgram,
}
WAITING = re.compile("waits to rejoin|asking the others for a snapshot|It cannot vote|cannot be repaired now")
"""What a member logs if it keeps running, but needs the others to get its data back."""
TIMEOUT_S = 60
LINGER_S = 0.7
"""How long such members are left alone, to elect a leader and attempt a repair."""


@pytest.fixture(autouse=True)
def without_privileges():
    with permissions_enforced():
        yield


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    """A single member waits after its directory was copied, and one without a majority before it stops."""
    monkeypatch.setattr("raft.runtime.membership.first_vote.WAIT_AFTER_COPY_S", 0.05)
    monkeypatch.setattr("quorumlog_server.member.node.STOP_DRAIN_S", 0.1)


def is_unused(path: Path) -> bool:
    return path.suffix == ".segment" and not any(path.read_bytes())


class Walk:
    def __init__(self, subject: str, path: Path, caplog) -> None:
        self._data, self._originals, self._caplog = path / "data", path / "originals", caplog
        self._subject = SUBJECTS[subject](self._data)

    async def fill(self) -> list[Path]:
        """Write the data in several runs, and return the first member's paths that all members have."""
        items, refusals = [*DATA.items()], []
        for part in (items[:60], items[60:110], items[110:]):
            async with self._subject.running(refusals), asyncio.timeout(TIMEOUT_S):
                await self._subject.write(part)
                await self._read_all()
        assert not refusals
        for directory in self._subject.directories:
            assert inspect_directory(str(directory)).scan.terms.first_index > 1, "the log is not compacted"
        shutil.copytree(self._data, self._originals)
        paths = sorted((self._originals / "n1").rglob("*"))
        return [path for path in paths if len([*self._counterparts(path)]) == len(self._subject.directories)]

    async def check(self, path: Path, trouble: str) -> bool:
        """Give `path`, one of those from `fill`, the trouble. Return whether the members refused."""
        case = f"{path.relative_to(self._originals)}, {trouble}"
        print(case)
        shutil.rmtree(self._data)
        shutil.copytree(self._originals, self._data)
        victims = {
            self._data / original.relative_to(self._originals): original
            for original in self._counterparts(path)
            if can_have(original, trouble)
        }
        for victim in victims:
            TROUBLES[trouble](victim)
        await self._start()
        refusal = await self._start()
        for victim, original in victims.items():
            if victim.parent.exists():  # otherwise a complete state has replaced it
                put_back(victim, original, trouble)
        if refusal:
            assert any(str(victim) in refusal for victim in victims), f"{case}: not named in {refusal}"
            # A snapshot may have replaced the log of one member meanwhile. That member then rejoins.
            assert await self._start(must_serve=True) == "", f"{case}: putting it back does not help"
        return bool(refusal)

    def _counterparts(self, path: Path):
        """Yield the corresponding path of each member. Their files may be numbered differently, and only
        some may have a preallocated segment that is still unused."""
        pattern = re.sub("[0-9a-f]{6,}", "*", str(path.relative_to(self._originals / "n1")))

        def newest_first(directory: Path) -> list[Path]:
            alike = (each for each in directory.glob(pattern) if is_unused(each) == is_unused(path))
            return sorted(alike, reverse=True)

        age = newest_first(self._originals / "n1").index(path)
        for directory in sorted(self._originals.iterdir()):
            yield from newest_first(directory)[: age + 1][-1:]

    def _read_all(self):
        return asyncio.gather(*map(self._subject.read, range(len(self._subject.directories))))

    async def _start(self, *, must_serve: bool = False) -> str:
        """Run the members. Return "" if each has all the data, and otherwise what they say. With
        `must_serve`, a member that waits for the others has all the time that it needs."""
        self._caplog.clear()
        refusals = []
        async with self._subject.running(refusals), asyncio.timeout(TIMEOUT_S):
            reading = self._read_all()
            while not (reading.done() or refusals or (not must_serve and WAITING.search(self._caplog.text))):
                await asyncio.wait([reading], timeout=0.01)
            if len(refusals) < len(self._subject.directories):
                await asyncio.wait([reading], timeout=LINGER_S)
            if reading.done():
                assert all(found == DATA for found in reading.result()), "a member serves wrong data"
                return ""
            reading.cancel()
            await asyncio.gather(reading, return_exceptions=True)
        return "\n".join([*refusals, self._caplog.text])


@pytest.mark.slow
@pytest.mark.parametrize("trouble", TROUBLES)
@pytest.mark.parametrize("subject", SUBJECTS)
async def test_every_file(tmp_path, caplog, subject, trouble):
    walk = Walk(subject, tmp_path, caplog)
    refused = [await walk.check(path, trouble) for path in await walk.fill() if can_have(path, trouble)]
    assert any(refused), "the trouble had no effect"


SAMPLES = {
    "one member": [
        ("slot-*", "unreadable"),
        ("active", "bit in the middle"),
        ("active", "missing"),
        ("*.ldb", "bit at the end"),
        ("*.segment", "empty"),
    ],
    "three members": [("CURRENT", "missing")],
    "JsonMachine": [("state.json", "bit in the middle"), ("state.json", "missing")],
}


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("subject", SAMPLES)
async def test_a_sample(tmp_path, caplog, subject):
    walk = Walk(subject, tmp_path, caplog)
    paths = await walk.fill()
    for pattern, trouble in SAMPLES[subject]:
        assert await walk.check(next(path for path in paths if path.match(pattern)), trouble)
