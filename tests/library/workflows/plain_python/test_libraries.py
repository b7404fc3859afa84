"""What real libraries return and raise comes back from the journal as in plain Python, or halts."""

import hashlib
import io
import json
import logging
import threading
from dataclasses import dataclass
from decimal import Decimal
from itertools import count
from random import Random
from typing import Any
from uuid import UUID

import pytest
import requests
from rich.console import Console
from rich.traceback import Traceback

from quorumlog import Refused, Retry, Run, StepFailed, Workflows
from quorumlog._protocol.entries import FORMAT_SHAPES, FORMAT_VALUES, Entry
from quorumlog._protocol.redaction import redact
from quorumlog.values import NotStorable, classes, from_stored, to_json, to_stored, to_stored_input
from quorumlog.workflows.serialization.failures import decode_failure, failure_fields
from quorumlog.workflows.serialization.refusals import decode_refusal, refusal_fields
from quorumlog.workflows.signals import NotRecorded
from tests.library.workflows.plain_python import libraries
from tests.library.workflows.plain_python.libraries import ERRORS, REFUSED_RESULTS, RESULTS, SECRET
from tests.library.workflows.world import World, outcome, virtually


def copy_of(value: Any, annotation: Any = Any) -> Any:
    return from_stored(to_stored(value, "it", annotation), annotation)


@pytest.mark.parametrize("name", RESULTS)
def test_a_result_is_used_as_in_plain_python(name: str) -> None:
    original = RESULTS[name].make()
    before, copy = repr(original), copy_of(original)
    assert copy == original
    for use in RESULTS[name].uses:
        assert repr(use(copy)) == repr(use(original))
    assert repr(original) == before


@pytest.mark.parametrize("name", REFUSED_RESULTS)
def test_or_else_it_is_refused_with_a_remedy(name: str) -> None:
    with pytest.raises(
        NotStorable, match="lists for any repeated" if "repeated" in name else "(?i)convert it"
    ):
        copy_of(REFUSED_RESULTS[name]())


def test_a_drivers_id_is_an_argument_and_a_payload_too() -> None:
    guest = libraries.Guest(id=libraries.row_id())
    assert json.loads(to_stored_input(guest, "it", libraries.Guest)[0])["id"] == str(libraries.ID)
    assert to_json({"id": guest.id}, "it") == f'{{"id": "{libraries.ID}"}}'
    assert type(guest.id) is not UUID


def test_an_installed_application_keeps_its_own_subclasses() -> None:
    async def order(run: Run) -> None: ...

    order.__module__ = "asyncpg.workflows"
    Workflows("shop").workflow(order)
    try:
        with pytest.raises(NotStorable):
            copy_of(libraries.row_id())
    finally:
        classes.WORKFLOW_PACKAGES.remove("asyncpg")


def test_only_a_worker_that_can_restore_a_status_of_grpc_gets_one() -> None:
    formats = [
        Entry("done", data=to_stored(value, "it", Any)).format
        for value in (libraries.grpc.StatusCode.OK, ({"tuple": 1},))
    ]
    assert formats == [FORMAT_VALUES, FORMAT_SHAPES]


# --- what `__post_init__` has made --------------------------------------------------------------------------


class Meter:
    __slots__ = ("cost", "inner")

    def __init__(self, inner: object = None) -> None:
        self.cost, self.inner = Decimal(0), inner


class Account(Meter):
    def __eq__(self, other: object) -> bool:
        return True

    __hash__ = None


HELPERS = {
    "a decimal": (Meter, lambda meter: setattr(meter, "cost", Decimal("0.27"))),
    "a nested object": (lambda: Meter([Meter()]), lambda meter: setattr(meter.inner[0], "cost", 1)),
    "a set": (lambda: Meter({1, 2}), lambda meter: meter.inner.add(3)),
    "a lax equality": (Account, lambda account: setattr(account, "cost", 1)),
    "a buffer": (io.StringIO, lambda buffer: buffer.write("a")),
    "a counter": (count, next),
    "a generator of numbers": (lambda: Random(7), Random.random),
    "an event": (threading.Event, threading.Event.set),
    "a session": (requests.Session, lambda session: session.headers.update(ETag="7")),
}


@pytest.mark.parametrize("name", HELPERS)
def test_a_helper_is_never_reset(name: str) -> None:
    create, change = HELPERS[name]

    @dataclass
    class Answer:
        text: str

        def __post_init__(self) -> None:
            self.helper, self.lock, self.logger = create(), threading.Lock(), logging.getLogger("shop")

    answer = Answer("yes")
    assert copy_of(answer, Answer) == answer
    change(answer.helper)
    with pytest.raises(NotStorable, match=r"at \.helper: its \w+ would be reset. Make its class a dataclass"):
        copy_of(answer, Answer)


def test_a_helper_whose_state_cannot_be_read_is_refused() -> None:
    @dataclass
    class Upload:
        def __post_init__(self) -> None:
            self.digest = hashlib.sha256()

    with pytest.raises(NotStorable, match="would be reset"):
        copy_of(Upload(), Upload)


# --- errors -------------------------------------------------------------------------------------------------


def raised_by(name: str) -> Exception:
    with pytest.raises(Exception) as raised:
        ERRORS[name].make()
    assert SECRET not in str(raised.value)
    return raised.value


def through_the_journal(error: Exception) -> tuple[Entry, BaseException]:
    if isinstance(error, Refused):
        entry = Entry("refused", "01", data=str(error), **refusal_fields(error))
        return entry, decode_refusal(entry)
    entry = Entry(id="01", **failure_fields(error))
    return entry, decode_failure(entry).__cause__


def logged(error: BaseException) -> str:
    logger, stream = logging.Logger("shop"), io.StringIO()
    logger.addHandler(logging.StreamHandler(stream))
    logger.error("%s, %r, from %s, %r", error, error, error.__cause__, error.__cause__, exc_info=error)
    Console(file=stream).print(Traceback.from_exception(type(error), error, None))
    return stream.getvalue()


@pytest.mark.parametrize("name", ERRORS)
def test_an_error_is_used_as_in_plain_python_or_halts(name: str) -> None:
    original = raised_by(name)
    entry, first = through_the_journal(original)
    assert SECRET not in str(entry) and entry.format == FORMAT_VALUES
    for copy in (first, through_the_journal(first)[1]):  # a later step may raise it again
        kind = type(original)
        assert isinstance(copy, kind) and type(copy).__name__ == kind.__name__ and repr(copy)
        assert type(copy) in {kind: "a table"} and type(copy) in (kind,) and type(copy) not in (Exception,)
        for use in ERRORS[name].uses:
            assert repr(use(copy)) == repr(use(original))
        assert str(copy) == redact(str(original)) and str(copy) in logged(copy)
        assert "Ignored error" not in logged(copy)
        for use, reason in ERRORS[name].halts.items():
            with pytest.raises(NotRecorded, match=reason):
                use(copy)


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize("name", ["urllib_status", "aiohttp_status", "refusal_with_an_error", "validation"])
@virtually
async def test_a_workflow_passes_an_error_on_to_further_steps(world: World, name: str) -> None:
    original = raised_by(name)

    def fail() -> None:
        raise original

    async def order(run: Run) -> list[str]:
        try:
            await run.step(fail, retry=Retry(attempts=1))
        except (Refused, StepFailed) as caught:
            error = caught.__cause__ if isinstance(caught, StepFailed) else caught
        return [await run.step(lambda each: str(each), error) for _ in range(2)]

    assert await outcome(world, order) == [str(original)] * 2


def test_the_errors_of_release_0_14_0_keep_their_branches() -> None:
    details = {
        "values": {"url": '"https://a/?b=***"'},
        "lost": ["request"],
        "cause": {"class": "builtins:OSError", "text": ""},
    }
    entry = Entry("failed", "01", error="requests.exceptions:Timeout", details=json.dumps(details))
    error = decode_failure(entry).__cause__
    assert (entry.format, error.url, type(error.__cause__)) == (FORMAT_SHAPES, "https://a/?b=***", OSError)
    assert isinstance(error, requests.Timeout) and type(error) != requests.Timeout  # noqa: E721
    refused = Entry("refused", "01", error=json.dumps([libraries.__name__, "Taken", {"<lost>": ["reply"]}]))
    assert type(decode_refusal(refused)) != libraries.Taken  # noqa: E721


def test_the_cause_of_a_refusal_is_none_once_its_class_is_gone() -> None:
    entry, _ = through_the_journal(raised_by("refusal_from_an_error"))
    assert decode_refusal(entry._replace(details=entry.details.replace("sqlite3", "gone"))).__cause__ is None
