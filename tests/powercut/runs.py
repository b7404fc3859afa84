"""The runs of the recorded program, one after the other on the same directory."""

from bisect import bisect_left
from collections.abc import Sequence
from typing import NamedTuple

from tests.powercut.workload import Workload


class Run(NamedTuple):
    """One run of the program."""

    until: int
    """The program applies commands up to the first end of a group at or after this index."""
    end: str
    """How the run ends. `die`: immediately, whatever LevelDB is doing. `close`: a clean stop. `corrupt`:
    a clean stop, after which the state is marked as corrupt."""
    receive_from: int = 0
    """The index at which another member's state begins to arrive."""
    receive_at: int = 0
    """The index of that state, or 0 if there is none."""
    other: str = ""
    """The directory of that state."""
    receives_files: bool = False
    """Whether it arrives as a checkpoint, rather than as records."""
    has_small_memtable: bool = True
    """Whether LevelDB often flushes on its own. Value files are then synced before most writes."""
    requests_flushes: bool = True
    """False leaves out the background work too, since that flushes."""
    has_room: bool = True
    """False makes the collector move value files in pieces, and truncate them."""


def starts_and_stops(workload: Workload, other: str) -> Sequence[Run]:
    """A first start, a sudden end, a second start, a clean stop, and a third start."""
    end = workload.end
    return [Run(end // 3, "die"), Run(2 * end // 3, "close"), Run(end, "close")]


def requested_flushes(workload: Workload, other: str) -> Sequence[Run]:
    """The same with a memtable of the real size, so that values stay unsynced until a flush."""
    return [run._replace(has_small_memtable=False) for run in starts_and_stops(workload, other)]


def automatic_flushes(workload: Workload, other: str) -> Sequence[Run]:
    """One start, in which only LevelDB decides when a table is written."""
    return [Run(workload.end, "die", requests_flushes=False)]


def truncations(workload: Workload, other: str) -> Sequence[Run]:
    """One start without any room for garbage."""
    return [Run(workload.end // 2, "die", has_small_memtable=False, has_room=False)]


def switches(workload: Workload, other: str) -> Sequence[Run]:
    """Another member's state replaces this one twice: as records, and as files. Then the state is corrupt and
    starts from nothing."""
    third = workload.end // 3
    first, second = (_group_end(workload, third * times) for times in (1, 2))
    return [
        Run(first + 10, "die", receive_from=third // 2, receive_at=first, other=other),
        Run(
            second + 20,
            "corrupt",
            receive_from=second - third // 2,
            receive_at=second,
            other=other,
            receives_files=True,
        ),
        Run(third, "close"),
    ]


def _group_end(workload: Workload, index: int) -> int:
    return workload.group_ends[bisect_left(workload.group_ends, index)]


def one_start(workload: Workload, other: str) -> Sequence[Run]:
    """One start, for bugs that appear soon."""
    return [Run(workload.end // 2, "die")]


SCENARIOS = {
    "starts": starts_and_stops,
    "flushes": requested_flushes,
    "automatic": automatic_flushes,
    "switches": switches,
    "truncations": truncations,
    "start": one_start,
}
LONG = ("starts", "flushes", "automatic", "switches")
