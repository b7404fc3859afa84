"""A power cut while the store runs, stops, starts or receives another member's state. The result always
equals a replay.

These tests check a part of the moments and states; `python -m tests.powercut` checks all of them.
"""

import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from tests.powercut import planted_bugs
from tests.powercut.__main__ import main
from tests.powercut.crash import FileSystem
from tests.powercut.disk import Disk
from tests.powercut.hunt import Hunt, Plan, Recording, record, scratch_directory
from tests.powercut.judge import Judge, Known, Verdict
from tests.powercut.runs import LONG
from tests.powercut.workload import Replayed, Workload, apply_until

pytestmark = pytest.mark.slow

SEED = 1
PLAN = Plan(points=45, all_max=8, samples=3)
THOROUGH = Plan(all_max=64, samples=24)


@pytest.fixture(scope="module")
def scratch() -> Iterator[Path]:
    if shutil.which("strace") is None:
        pytest.skip("the Debian package strace is needed")
    with scratch_directory() as name:
        yield Path(name)


@pytest.fixture(scope="module")
def replayed(scratch: Path) -> Replayed:
    return Replayed(Workload(SEED), str(scratch / "replayed"))


def hunt(recording: Recording, scratch: Path, replayed: Replayed, tmp_path: Path) -> Hunt:
    """Return a hunt whose recording stays after a failure, so that it can be repeated."""
    recording.keep(tmp_path / "recording")
    return Hunt(recording, scratch, replayed, continued_share=0.3)


@pytest.mark.parametrize("scenario", LONG)
def test_what_a_power_cut_leaves_is_a_replay(
    scenario: str, scratch: Path, replayed: Replayed, tmp_path: Path
) -> None:
    """After a power cut, LevelDB's own log may have holes. Ours has everything (known bug 18).

    This command checks a finding again, with DIR in the directory of this test:

    python -m tests.powercut --recording DIR/recording --all-max 8 --samples 3 --case CASE
    """
    tally = hunt(record(scratch, SEED, scenario), scratch, replayed, tmp_path).run(PLAN)
    assert not tally.findings, tally.lines(5)
    # The hunt has checked both models, and states that need a replay of the log.
    assert all(tally.states[file_system.value] > 100 for file_system in FileSystem)
    assert tally.behind > 50


def test_a_torn_manifest_after_the_last_command_is_no_finding(replayed: Replayed, tmp_path: Path) -> None:
    end = replayed.workload.end
    apply_until(str(tmp_path), replayed.workload, end)
    [manifest] = tmp_path.rglob("MANIFEST-*")
    manifest.write_bytes(manifest.read_bytes() + manifest.read_bytes()[:20])
    verdict = Judge(replayed, continued_share=1).judge(str(tmp_path), Known(begun=end, flushed=end))
    assert verdict == Verdict(end, refused="")


def test_truncating_value_files_loses_nothing(scratch: Path, replayed: Replayed, tmp_path: Path) -> None:
    recording = record(scratch, SEED, "truncations")
    steps = recording.steps(Disk(recording.data))
    assert any(step.kind == "truncate" and step.what.endswith(".values") for step in steps)
    tally = hunt(recording, scratch, replayed, tmp_path).run(PLAN)
    assert not tally.findings, tally.lines(5)


@pytest.mark.parametrize("plant", planted_bugs.ALL)
def test_a_planted_bug_is_found(plant: str, scratch: Path, replayed: Replayed) -> None:
    scenario = planted_bugs.SCENARIOS.get(plant, "start")
    hunt = Hunt(record(scratch, SEED, scenario, plant), scratch, replayed, continued_share=0.3)
    tally = hunt.run(replace(PLAN, stop_at_first=True))
    if not tally.findings:
        # LevelDB has threads, so each recording is different. On a busy machine, a quick search missed the
        # bug `slot-not-synced` in one of four recordings. A thorough search found it in each of 150.
        tally = hunt.run(replace(THOROUGH, stop_at_first=True))
    assert tally.findings, tally.lines(0)


def test_the_command_finds_and_reproduces(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))  # the directory for kept recordings
    few = ["--all-max", "2", "--samples", "1"]  # but at all moments: a sample of them may miss the bug
    assert main([*few, "--scenario", "start", "--plant", "flush-without-table"]) == 1
    lines = capsys.readouterr().out.splitlines()
    [finding, *_] = [line.strip() for line in lines if "was durable" in line]
    [reproduce, *_] = [line.split("-m tests.powercut ")[1] for line in lines if "REPRODUCE" in line]
    assert main(reproduce.split()) == 1
    assert finding in capsys.readouterr().out
