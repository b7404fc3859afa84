"""Generates the programs of workflows, as trees of statements. A block is a list of statements."""

from dataclasses import dataclass, fields
from itertools import count

LIMITED = "limited"
"""The function that has a concurrency limit. The other one is called `free`."""


@dataclass
class Step:
    name: str
    how: str
    """async, thread, transaction or post."""
    has_undo: bool = False
    refuses: bool = False
    failures: int = 0
    """How many attempts of the step fail, and as many of its undo."""


@dataclass
class Sleep:
    seconds: float


@dataclass
class Event:
    """Waits with each of the timeouts, until the event has come."""

    name: str
    timeouts_s: tuple


@dataclass
class Child:
    gid: str
    is_step: bool


@dataclass
class Together:
    how: str
    """run.gather, asyncio.gather or TaskGroup."""
    branches: list


@dataclass
class Race:
    """`as_finished`. It executes one of `bodies` for each result, and leaves the loop after the last."""

    branches: list
    bodies: list


@dataclass
class WaitFor:
    timeout_s: float
    body: list


@dataclass
class Either:
    """Chooses a block by all that the function has observed."""

    branches: list


@dataclass
class Try:
    body: list
    handler: list | None
    final: list


@dataclass
class Program:
    gid: str
    function: str
    parent: str
    body: list
    events: list


class Generator:
    """Each seed uses only some kinds of statements, so that rare combinations of those are frequent."""

    def __init__(self, random):
        self.programs = {}
        self._random = random
        self._numbers = count(1)
        kinds = (self._together, self._asyncio, self._race, self._wait_for, self._either, self._try)
        self._compound = random.sample([*kinds, self._child, self._child], random.randint(2, 5))
        self._refusals = random.choice((0.0, 0.1, 0.25))
        self._limited = random.choice((0.0, 0.0, 0.7))

    def generate(self):
        """Return the programs by their ids, with those of children."""
        for _ in range(self._random.randint(1, 3)):
            self._program()
        return self.programs

    def _program(self, parent=None):
        random = self._random
        limited = self._limited / (3 if parent else 1)
        function = LIMITED if random.random() < limited else "free"
        program = Program(f"w{len(self.programs)}", function, parent.gid if parent else "", [], [])
        self.programs[program.gid] = program
        program.body = self._block(program, random.choice((1, 2) if parent else (2, 2, 3)), 1)
        # A timeout of asyncio is recorded only with the next step, and a full replay needs it.
        if "WaitFor" in repr(program.body):
            program.body.append(self._step())
        return program

    def _block(self, program, depth, least=1):
        return [self._statement(program, depth) for _ in range(self._random.randint(least, least + 1))]

    def _blocks(self, program, depth):
        return [self._block(program, depth) for _ in range(self._random.choice((2, 2, 3)))]

    def _statement(self, program, depth):
        if depth and self._random.random() < 0.15 * depth + 0.2:
            return self._random.choice(self._compound)(program, depth - 1)
        kind = self._random.random()
        if kind < 0.75:
            return self._step()
        if kind < 0.87:
            return Sleep(self._seconds())
        program.events.append(name := f"e{next(self._numbers)}")
        timeouts_s = [(None,), (self._seconds(),), (self._seconds(), None), (0.1, self._seconds())]
        return Event(name, self._random.choice(timeouts_s))

    def _seconds(self):
        return self._random.choice((0.02, 0.1, 0.3, 1.0))

    def _step(self):
        random = self._random
        return Step(
            f"s{next(self._numbers)}",
            random.choice(("async", "async", "thread", "thread", "transaction", "post")),
            has_undo=random.random() < 0.6,
            refuses=random.random() < self._refusals,
            failures=random.choices((0, 1, 2), (30, 3, 1))[0],
        )

    def _together(self, program, depth):
        return Together("run.gather", self._blocks(program, depth))

    def _asyncio(self, program, depth):
        return Together(self._random.choice(("asyncio.gather", "TaskGroup")), self._blocks(program, 0))

    def _race(self, program, depth):
        branches = self._blocks(program, depth)
        results = self._random.choice((1, self._random.randint(1, len(branches))))
        return Race(branches, [self._block(program, 0, 0) for _ in range(results)])

    def _wait_for(self, program, depth):
        return WaitFor(self._seconds(), self._block(program, 0))

    def _either(self, program, depth):
        return Either([self._block(program, depth), self._block(program, depth)])

    def _try(self, program, depth):
        handler = self._block(program, 0, 0) if self._random.random() < 0.8 else None
        return Try(self._block(program, max(depth, 1)), handler, self._block(program, 0, 0))

    def _child(self, program, depth):
        if len(self.programs) >= 6:
            return self._step()
        return Child(self._program(program).gid, is_step=self._random.random() < 0.6)


def only(body):
    """Return the programs of a run that starts a single workflow. Each of its children has one step."""
    children = [each.gid for each in body if isinstance(each, Child)]
    programs = [Program(gid, "free", "w0", [Step(f"s{gid}", "async")], []) for gid in children]
    return {each.gid: each for each in (Program("w0", "free", "", body, []), *programs)}


def lines(node, indent=""):
    """Yield a program or a statement as indented text."""
    values = {each.name: getattr(node, each.name) for each in fields(node) if each.name != "events"}
    plain = (f"{name}={value}" for name, value in values.items() if value and not isinstance(value, list))
    yield f"{indent}{type(node).__name__} {' '.join(plain)}"
    for name, value in values.items():
        if isinstance(value, list):
            for number, block in enumerate(value) if name in ("branches", "bodies") else [("", value)]:
                yield f"{indent}  {name} {number}".rstrip() + ":"
                for statement in block:
                    yield from lines(statement, indent + "    ")
