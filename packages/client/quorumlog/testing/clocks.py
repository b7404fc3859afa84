"""Fake clocks and random numbers, which expose nondeterminism in a workflow under test.

A workflow must be deterministic, so it may read the time and draw random numbers only inside steps. During a
test, its module sees these fakes, whose values change after each crash. A workflow that branches on them then
diverges on replay, and the test fails.
"""

from __future__ import annotations

import datetime
import random
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from types import ModuleType, SimpleNamespace
from typing import Any

in_step: ContextVar[bool] = ContextVar("in_step", default=False)


class BiasedRandom(random.Random):
    """The random numbers of one simulated worker.

    Its first draw outside a step is nearly 0, and after a crash nearly 1, so a branch on it flips on replay.
    """

    def __init__(self, start: int) -> None:
        super().__init__(start)
        self._first = 0.999 if start % 2 else 0.001

    def random(self) -> float:
        drawn = super().random()
        if self._first and not in_step.get():
            drawn, self._first = self._first, 0.0
        return drawn

    def _randbelow(self, number: int) -> int:  # for `choice` and others
        return int(self.random() * number)


class _Like(type):
    """The metaclass of a fake that is like its base class, also as a constructor and in an annotation."""

    def __instancecheck__(cls, value: object) -> bool:
        return isinstance(value, cls.__mro__[1])

    def __call__(cls, *arguments: Any, **options: Any) -> Any:
        return cls.__mro__[1](*arguments, **options)

    def __get_pydantic_core_schema__(cls, source: Any, handler: Any) -> Any:
        return handler.generate_schema(cls.__mro__[1])


class Clocks:
    """Provides the fakes, and records which are read outside steps. `unix_s` returns the virtual time."""

    def __init__(self, unix_s: Callable[[], float]) -> None:
        self._unix_s = unix_s
        self.random_source = BiasedRandom(0)
        """Replaced after each crash."""
        self.read: dict[str, None] = {}

    def _now(self, name: str, zone: datetime.tzinfo | None = None) -> datetime.datetime:
        self._record_read(name)
        return datetime.datetime.fromtimestamp(self._unix_s(), zone)

    def _record_read(self, name: str) -> None:
        if not in_step.get():
            self.read.setdefault(name)

    def _draw(self, name: str, *arguments: Any, **options: Any) -> Any:
        return getattr(self.random_source, name)(*arguments, **options)

    def _substitutes(self) -> dict[int, Any]:
        """Return the fake for each module, class or function, keyed by the `id` of the original."""

        def recorded(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
            def read(*arguments: Any, **options: Any) -> Any:
                self._record_read(name)
                return function(*arguments, **options)

            return read

        clocks = self

        class Datetime(datetime.datetime, metaclass=_Like):
            @classmethod
            def now(cls, tz: datetime.tzinfo | None = None) -> Any:
                return clocks._now("datetime.now()", tz)

            @classmethod
            def today(cls) -> Any:
                return clocks._now("datetime.today()")

            @classmethod
            def utcnow(cls) -> Any:
                return clocks._now("datetime.utcnow()", datetime.UTC).replace(tzinfo=None)

        class Date(datetime.date, metaclass=_Like):
            @classmethod
            def today(cls) -> Any:
                return clocks._now("date.today()").date()

        functions: dict[Any, Any] = {
            time.time: recorded("time.time()", self._unix_s),
            time.time_ns: recorded("time.time_ns()", lambda: round(self._unix_s() * 1e9)),
            uuid.uuid4: recorded(
                "uuid4()", lambda: uuid.UUID(int=self.random_source.getrandbits(128), version=4)
            ),
        }
        for name in ("random", "randint", "randrange", "choice", "choices", "sample", "shuffle", "uniform"):
            functions[getattr(random, name)] = recorded(f"random.{name}()", partial(self._draw, name))
        found = {id(original): substitute for original, substitute in functions.items()}
        found |= {id(datetime.datetime): Datetime, id(datetime.date): Date}
        for module in (time, random, uuid, datetime):
            found[id(module)] = _module(module, found)
        return found

    @contextmanager
    def replacing(self, names: dict[str, Any]) -> Iterator[None]:
        """Replace clocks and random functions among a module's globals, `names`, during the block."""
        substitutes = self._substitutes()
        originals = {name: value for name, value in names.items() if id(value) in substitutes}
        names.update((name, substitutes[id(value)]) for name, value in originals.items())
        try:
            yield
        finally:
            names.update(originals)


def _module(module: ModuleType, substitutes: dict[int, Any]) -> SimpleNamespace:
    names = vars(module)
    return SimpleNamespace(**{name: substitutes.get(id(value), value) for name, value in names.items()})
