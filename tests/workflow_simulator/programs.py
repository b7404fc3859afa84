"""Generates the programs of workflows, as trees of statements. A block is a list of statements."""

import re
from collections import Counter
from dataclasses import dataclass, field, fields
from itertools import count, starmap

LIMITED = "limited"
"""The function that has a concurrency limit."""
COMMON = ("free", LIMITED)
SPECIAL = ("special",)
"""The two sets of functions. A worker defines one of them, or both."""
CHANGES = ("order", "key", "note", "harmless")
"""The steps have another order, as over a set. A finished one gets another key. All get another note. Or
a finished one gets another note, and all have a timestamp and no undo, so nothing may halt."""
MISTAKES = ("only tokens differ", "changes its note")
"""These must halt the first run, so only scripted programs have them."""


@dataclass
class Step:
    name: str
    how: str
    """async, thread, executor, transaction or post."""
    has_undo: bool = False
    refuses: bool = False
    failures: int = 0
    """How many attempts of the step fail, and as many of its undo."""
    attempts: int | None = None
    timeout_s: float | None = None
    is_named: bool = False


@dataclass
class Sleep:
    seconds: float


@dataclass
class Event:
    """Waits with each of the timeouts, until the event has come."""

    name: str
    timeouts_s: tuple


@dataclass
class Receive:
    name: str
    timeout_s: float | None


@dataclass
class Drain:
    """Receives messages up to this number. There are enough for that, whatever other statements take."""

    name: str
    number: int


@dataclass
class Progress:
    name: str


@dataclass
class Lock:
    keys: tuple


@dataclass
class Patched:
    """New code executes `inserted` if `run.patched` says so. All code then executes `body`."""

    name: str
    inserted: list
    body: list


@dataclass
class Continue:
    """Continues as new, with the next statement of the program."""


@dataclass
class Child:
    gid: str
    how: str
    """It is run by the "function", as a "step", or "inside" a step. Or it is "started" by the function or
    "started in steps", and awaited afterwards."""
    has_undo: bool = False


@dataclass
class Each:
    """Executes steps of one function, which differ in their key, and get a token that each worker rotates."""

    steps: list
    change: str = "order"
    """What changed code does: one of `CHANGES`. Or what all code does wrong: one of `MISTAKES`."""
    has_dates: bool = False
    """Whether the keys are dates."""


@dataclass
class Pivot:
    """The point of no return."""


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
    body: list = field(default_factory=list)
    events: list = field(default_factory=list)
    receives: Counter = field(default_factory=Counter)
    """For each name of messages: how many statements receive one."""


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
        self._special = random.choice((0.0, 0.0, 0.4))
        self._options = random.choice((0.0, 0.0, 0.6))
        self._locks = random.choice((0.0, 0.0, 0.8))
        self._continues = random.choice((0.0, 0.0, 0.5))
        self._simple = [self._sleep, self._event]
        self._simple += random.sample(
            [self._receive, self._receive, self._progress, self._patched, self._each, *[None] * 3], 2
        )
        self._simple = [*filter(None, self._simple)]

    def generate(self):
        """Return the programs by their ids, with those of children."""
        for _ in range(self._random.randint(2 if self._locks else 1, 3)):
            self._program()
        return self.programs

    def _program(self, parent=None):
        random = self._random
        function = LIMITED if random.random() < self._limited / (3 if parent else 1) else "free"
        function = SPECIAL[0] if random.random() < self._special else function
        program = Program(f"w{len(self.programs)}", function, parent.gid if parent else "")
        self.programs[program.gid] = program
        while random.random() < self._continues and program.body.count(Continue()) < 2:
            program.body += [*self._run(program, 1), Continue()]
        program.body += self._run(program, random.choice((1, 2) if parent or program.body else (2, 2, 3)))
        if random.random() < 0.1:  # nothing may fail after it
            program.body += [Pivot(), Step(f"s{next(self._numbers)}", "async")]
        program.body += (Drain(name, count) for name, count in program.receives.items())
        return program

    def _run(self, program, depth):
        """Return the statements that share one journal."""
        random, body = self._random, self._block(program, depth)
        if random.random() < self._locks / (2 if program.parent else 1):
            lock = Lock(tuple(random.sample("xyz", random.choice((1, 2, 2)))))
            lock = random.choices((lock, Race([[lock], [self._sleep(program)]], [[]])), (5, 1))[0]
            body.insert(random.randrange(len(body)), lock)
        # A timeout of asyncio is recorded only with the next step, and a full replay needs it.
        return [*body, self._step()] if "WaitFor" in repr(body) else body

    def _block(self, program, depth, least=1):
        return [self._statement(program, depth) for _ in range(self._random.randint(least, least + 1))]

    def _blocks(self, program, depth):
        return [self._block(program, depth) for _ in range(self._random.choice((2, 2, 3)))]

    def _statement(self, program, depth):
        if depth and self._random.random() < 0.15 * depth + 0.2:
            return self._random.choice(self._compound)(program, depth - 1)
        if self._random.random() < 0.12 * len(self._simple):
            return self._random.choice(self._simple)(program)
        return self._step()

    def _sleep(self, program):
        return Sleep(self._seconds())

    def _event(self, program):
        program.events.append(name := f"e{next(self._numbers)}")
        timeouts_s = [(None,), (self._seconds(),), (self._seconds(), None), (0.1, self._seconds())]
        return Event(name, self._random.choice(timeouts_s))

    def _receive(self, program):
        name = self._random.choice("aaab")
        program.receives[name] += 1
        return Receive(name, self._random.choice((None, self._seconds())))

    def _progress(self, program):
        return Progress(f"p{next(self._numbers)}")

    def _patched(self, program):
        inserted = self._step()
        inserted.is_named = True  # so that old code cannot take it for the next step
        return Patched(f"c{next(self._numbers)}", [inserted], [self._step()])

    def _each(self, program):
        numbers = [next(self._numbers) for _ in range(self._random.choice((2, 3)))]
        change = CHANGES[numbers[0] % len(CHANGES)]
        has_undo = self._random.random() < 0.8 and change != "harmless"
        steps = [Step(f"s{number}", "async", has_undo) for number in numbers]
        return Each(steps, change, has_dates=numbers[0] % 3 == 0)

    def _seconds(self):
        return self._random.choice((0.02, 0.1, 0.3, 1.0))

    def _step(self):
        random = self._random
        step = Step(
            f"s{next(self._numbers)}",
            random.choice(("async", "async", "thread", "thread", "executor", "transaction", "post")),
            has_undo=random.random() < 0.6,
            refuses=random.random() < self._refusals,
            failures=random.choices((0, 1, 2), (30, 3, 1))[0],
        )
        if random.random() < self._options:
            step.attempts, step.failures = random.choice((None, 1, 2, 3)), random.choice((0, 0, 1, 2))
            # That of a post also applies to its undo, whose backoff soon grows long.
            step.timeout_s = random.choice((None, 0.3) if step.how == "post" else (None, 0.02, 0.1))
        return step

    def _together(self, program, depth):
        return Together("run.gather", self._blocks(program, depth))

    def _asyncio(self, program, depth):
        return Together(self._random.choice(("asyncio.gather", "TaskGroup")), self._blocks(program, 0))

    def _race(self, program, depth):
        branches = self._blocks(program, depth)
        results = self._random.choice((1, self._random.randint(1, len(branches))))
        return Race(branches, [self._block(program, 0, 0) for _ in range(results)])

    def _wait_for(self, program, depth):
        in_vain = [Event("never", (None,))] * (self._random.random() < 0.2)
        child = [self._child(program, 0)] if self._child in self._compound and not in_vain else []
        return WaitFor(self._seconds(), self._block(program, 0) + child + in_vain)

    def _either(self, program, depth):
        return Either([self._block(program, depth), self._block(program, depth)])

    def _try(self, program, depth):
        handler = self._block(program, 0, 0) if self._random.random() < 0.8 else None
        return Try(self._block(program, max(depth, 1)), handler, self._block(program, 0, 0))

    def _child(self, program, depth):
        if len(self.programs) >= 6:
            return self._step()
        how = self._random.choice(("function", "step", "step", "inside", "started", "started in steps"))
        return Child(
            self._program(program).gid, how, how in ("step", "inside") and self._random.random() < 0.5
        )


def only(body):
    """Return the programs of a run that starts a single workflow. Each of its children has one step."""
    children = re.findall(r"Child\(gid='(\w+)'", repr(body))
    programs = [Program(gid, "free", "w0", [Step(f"s{gid}", "async")]) for gid in children]
    receives = Counter(re.findall(r"Receive\(name='(\w+)'", repr(body)))
    root = Program("w0", "free", "", [*body, *starmap(Drain, receives.items())], [], receives)
    return {each.gid: each for each in (root, *programs)}


def loop(change, *, has_dates=False):
    """Return a body that waits after an `Each`, so that faults strike within that or after it."""
    steps = [Step(f"s{number}", "async", has_undo=change != "harmless") for number in (1, 2, 3)]
    return [Each(steps, change, has_dates), Sleep(1.0)]


def lines(node, indent=""):
    """Yield a program or a statement as indented text."""
    values = {
        each.name: getattr(node, each.name)
        for each in fields(node)
        if each.name not in ("events", "receives")
    }
    plain = (f"{name}={value}" for name, value in values.items() if value and not isinstance(value, list))
    yield f"{indent}{type(node).__name__} {' '.join(plain)}"
    for name, value in values.items():
        if isinstance(value, list):
            for number, block in enumerate(value) if name in ("branches", "bodies") else [("", value)]:
                yield f"{indent}  {name} {number}".rstrip() + ":"
                for statement in block:
                    yield from lines(statement, indent + "    ")
