"""Clocks and dice for workflows under test.

A workflow must take the same way each time, so it may read the time and draw numbers only in its steps. While
a test runs it, its module sees other ones. They say something else after each crash. So whoever decides by
them takes another way, and the test notices.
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


class Dice(random.Random):
    """Those of one process. What it first throws outside a step is nearly 0, and nearly 1 after a crash. So
    whoever decides by that takes another way."""

    def __init__(self, start: int) -> None:
        super().__init__(start)
        self._first = 0.999 if start % 2 else 0.001

    def random(self) -> float:
        thrown = super().random()
        if self._first and not in_step.get():
            thrown, self._first = self._first, 0.0
        return thrown

    def _randbelow(self, number: int) -> int:  # for `choice` and others
        return int(self.random() * number)


class Clocks:
    """What the workflow has read outside its steps. `unix_s` returns the time of the test."""

    def __init__(self, unix_s: Callable[[], float]) -> None:
        self._unix_s = unix_s
        self.dice = Dice(0)
        """Others after each crash."""
        self.read: dict[str, None] = {}

    def _now(self, name: str, zone: datetime.tzinfo | None = None) -> datetime.datetime:
        self._note(name)
        return datetime.datetime.fromtimestamp(self._unix_s(), zone)

    def _note(self, name: str) -> None:
        if not in_step.get():
            self.read.setdefault(name)

    def _throw(self, name: str, *arguments: Any, **options: Any) -> Any:
        return getattr(self.dice, name)(*arguments, **options)

    def _substitutes(self) -> dict[int, Any]:
        """Return by the id of each module, class or function what the workflow gets in its place."""

        def noted(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
            def read(*arguments: Any, **options: Any) -> Any:
                self._note(name)
                return function(*arguments, **options)

            return read

        clocks = self

        class Like(type):
            def __instancecheck__(cls, value: object) -> bool:
                return isinstance(value, cls.__mro__[1])

        class Datetime(datetime.datetime, metaclass=Like):
            @classmethod
            def now(cls, tz: datetime.tzinfo | None = None) -> Any:
                return clocks._now("datetime.now()", tz)

            @classmethod
            def today(cls) -> Any:
                return clocks._now("datetime.today()")

            @classmethod
            def utcnow(cls) -> Any:
                return clocks._now("datetime.utcnow()", datetime.UTC).replace(tzinfo=None)

        class Date(datetime.date, metaclass=Like):
            @classmethod
            def today(cls) -> Any:
                return clocks._now("date.today()").date()

        functions: dict[Any, Any] = {
            time.time: noted("time.time()", self._unix_s),
            time.time_ns: noted("time.time_ns()", lambda: round(self._unix_s() * 1e9)),
            uuid.uuid4: noted("uuid4()", lambda: uuid.UUID(int=self.dice.getrandbits(128), version=4)),
        }
        for name in ("random", "randint", "randrange", "choice", "choices", "sample", "shuffle", "uniform"):
            functions[getattr(random, name)] = noted(f"random.{name}()", partial(self._throw, name))
        found = {id(original): substitute for original, substitute in functions.items()}
        found |= {id(datetime.datetime): Datetime, id(datetime.date): Date}
        for module in (time, random, uuid, datetime):
            found[id(module)] = _module(module, found)
        return found

    @contextmanager
    def replacing(self, names: dict[str, Any]) -> Iterator[None]:
        """Replace the clocks and dice among the global `names` of a module."""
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
