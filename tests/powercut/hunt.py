"""Records a program once, and checks what a power cut may leave at each of many moments."""

import json
import random
import re
import shutil
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.powercut import planted_bugs
from tests.powercut.crash import CrashState, FileSystem, crash_states, is_minor, materialise
from tests.powercut.disk import Disk
from tests.powercut.judge import Finding, Judge, Known
from tests.powercut.replay import Replay, Step
from tests.powercut.runs import SCENARIOS
from tests.powercut.strace import parse, run_traced
from tests.powercut.workload import Replayed, Workload, apply_until

ROOT = Path(__file__).resolve().parents[2]
MEMORY = Path("/dev/shm")
"""The directory for the states, if it exists: there are thousands of them, each for some milliseconds."""

RUN_TIMEOUT_S = 120.0
RECORDINGS_MAX = 3
"""A process that ends during a system call leaves the outcome of the call unknown. Then it is recorded
again."""

STATE = "state"
"""The directory of the state in the data directory, as in `quorumlog serve`. Its name must be durable
too."""

ABOUT = "about.json"

REFUSED_WEAK = re.compile(r"Corruption: (\d+ missing files|checksum mismatch)")
REFUSED_WEAK_REOPENED = re.compile(r"CURRENT names \S+MANIFEST-\w+, which is missing")
"""The errors in states that the weak model allows, but ext4 and xfs do not.

LevelDB writes to its manifest before the name of a table is durable, and a manifest may have missing
parts. When it opens a database, it also deletes the old manifest before the name of the new one is
durable. The store then refuses the state and rebuilds or fetches it, and never uses it. If the order is
kept, nothing is refused, not even at the first start.
"""


class Recording:
    """The traces of several runs on one directory, one after the other."""

    def __init__(self, directory: Path, seed: int, data: Path, plant: str = "") -> None:
        self.directory = directory
        self.seed = seed
        self.data = data
        """The data directory of the program. It may no longer exist."""
        self.plant = plant

    @classmethod
    def load(cls, directory: Path) -> Recording:
        about = json.loads((directory / ABOUT).read_text())
        return cls(directory, about["seed"], Path(about["data"]), about["plant"])

    @classmethod
    def make(cls, directory: Path, seed: int, scenario: str, plant: str = "") -> Recording:
        """Run the program in the new `directory`."""
        recording = cls(directory, seed, directory / "data", plant)
        recording.data.mkdir(parents=True)
        workload = Workload(seed)
        runs = SCENARIOS[scenario](workload, str(directory / "other"))
        about = {"seed": seed, "data": str(recording.data), "plant": plant}
        (directory / ABOUT).write_text(json.dumps(about))
        child = [sys.executable, "-m", "tests.powercut.child", str(recording.data / STATE), str(seed)]
        for number, run in enumerate(runs):
            if run.receive_at:
                apply_until(run.other, workload, run.receive_from)
            command = [*child, json.dumps(run._asdict()), *([plant] if plant else [])]
            run_traced(command, directory / f"trace-{number}", cwd=ROOT, timeout_s=RUN_TIMEOUT_S)
        return recording

    def differences(self) -> list[str]:
        """Return the differences between the result of the trace and the files of the program."""
        disk = Disk(self.data)
        for _ in self.steps(disk):
            pass
        return list(disk.differences())

    def steps(self, disk: Disk) -> Iterator[Step]:
        """Execute the steps of the trace on `disk`, and yield each one."""
        for trace in sorted(self.directory.glob("trace-*")):
            replay = Replay(disk, planted_bugs.DISK.get(self.plant, lambda path, inode: False))
            with trace.open() as lines:
                for call in parse(lines):
                    step = replay.feed(call)
                    if step is not None:
                        yield step

    def keep(self, target: Path) -> None:
        """Copy everything that is needed to check the recording again."""
        target.mkdir(parents=True)
        for file in (self.directory / ABOUT, *self.directory.glob("trace-*")):
            shutil.copy(file, target)


def record(directory: Path, seed: int, scenario: str, plant: str = "") -> Recording:
    """Repeat the recording until the trace is complete. Raises RuntimeError if it never is."""
    differences: list[str] = []
    for attempt in range(RECORDINGS_MAX):
        path = directory / f"recording-{seed}-{scenario}{plant}-{attempt}"
        recording = Recording.make(path, seed, scenario, plant)
        differences = recording.differences()
        if not differences:
            return recording
    raise RuntimeError(f"the trace and the disk differ: {differences}")


@dataclass(frozen=True)
class Plan:
    """How many states to check."""

    points: int = 10**9
    """The maximum number of moments at which the power fails."""
    all_max: int = 256
    """If a moment has at most this number of states, all are checked."""
    samples: int = 24
    """Otherwise, this number of states is checked in addition to the extremes."""
    stop_at_first: bool = False


@dataclass
class Tally:
    """The results."""

    points: int = 0
    states: Counter[str] = field(default_factory=Counter)
    """The number of checked states by file system."""
    refused: Counter[str] = field(default_factory=Counter)
    """The number of states refused as corrupt, by reason. These are not errors."""
    behind: int = 0
    """The number of accepted states that were older than the applied commands."""
    findings: list[str] = field(default_factory=list)
    """The errors found. Each begins with its case."""

    def lines(self, findings_max: int) -> list[str]:
        total = sum(self.states.values())
        by_system = ", ".join(f"{count} {name}" for name, count in self.states.items())
        lines = [
            f"{total} states at {self.points} moments ({by_system}); {self.behind} with commands to replay"
        ]
        lines += [f"refused, weak: {count} x {reason}" for reason, count in self.refused.most_common()]
        if self.findings:
            lines.append(f"{len(self.findings)} FOUND; the first {min(findings_max, len(self.findings))}:")
        return lines + self.findings[:findings_max]


class Hunt:
    """Checks the states of one recording. `replayed` must have the same seed."""

    def __init__(
        self, recording: Recording, scratch: Path, replayed: Replayed, continued_share: float = 1.0
    ) -> None:
        self._recording = recording
        self._scratch = scratch
        self._judge = Judge(replayed, continued_share)
        self._open: Callable[[], Any] = planted_bugs.JUDGE.get(recording.plant, nullcontext)
        disk = Disk(recording.data)
        self.moments = _moments(list(recording.steps(disk)))
        """The steps after which the power may fail: those next to an important step."""

    def run(self, plan: Plan, only: str = "") -> Tally:
        """Check the states that `plan` selects. `only`: check only this case, as named in a finding."""
        tally = Tally()
        wanted = set(self.moments)
        if len(wanted) > plan.points:
            wanted = set(random.Random(f"moments {self._recording.seed}").sample(self.moments, plan.points))
        if only:
            wanted = {int(only.split("/")[1])}
        known = Known()
        disk = Disk(self._recording.data)
        for moment, step in enumerate(self._recording.steps(disk)):
            if step.kind == "mark":
                known = known.after(step.what)
            if moment not in wanted:
                continue
            tally.points += 1
            for file_system in FileSystem:
                dice = random.Random(f"{self._recording.seed} {file_system.value} {moment}")
                states = crash_states(disk, file_system, dice, all_max=plan.all_max, samples=plan.samples)
                for number, state in enumerate(states):
                    case = f"{file_system.value}/{moment}/{number}"
                    if not only or only == case:
                        self._try(disk, state, known, tally, case, step)
                        if tally.findings and plan.stop_at_first:
                            return tally
        return tally

    def _try(self, disk: Disk, state: CrashState, known: Known, tally: Tally, case: str, step: Step) -> None:
        file_system = case.split("/")[0]
        target = self._scratch / "crashed"
        materialise(disk, state, str(target))
        tally.states[file_system] += 1
        try:
            with self._open():
                verdict = self._judge.judge(str(target / STATE), known)
            if verdict.refused and not known.is_marked:
                if file_system == FileSystem.ORDERED.value or not _is_excused(verdict.refused, known):
                    raise Finding(verdict.refused)
                tally.refused[verdict.refused] += 1
        except Finding as finding:
            tally.findings.append(f"{case}, after {step.kind} {step.what}, {known}: {finding}. {state.story}")
        else:
            tally.behind += verdict.applied_index < known.begun
        finally:
            shutil.rmtree(target)


def _is_excused(reason: str, known: Known) -> bool:
    if known.is_reopened and REFUSED_WEAK_REOPENED.search(reason):
        return True
    return REFUSED_WEAK.search(reason) is not None


def _moments(steps: Sequence[Step]) -> list[int]:
    """Return the steps before or after an important step. Writes are not important, and neither are steps
    on unimportant files."""
    found = set()
    for i, step in enumerate(steps):
        words = step.what.split()
        if step.kind == "mark":
            is_major = words[0] in ("flushed", "switched", "lost")
        else:
            is_major = step.kind != "write" and not all(is_minor(word) for word in words)
        if is_major:
            found |= {i - 1, i}
    return sorted(found - {-1})


def scratch_directory() -> tempfile.TemporaryDirectory[str]:
    return tempfile.TemporaryDirectory(prefix="powercut-", dir=MEMORY if MEMORY.is_dir() else None)
