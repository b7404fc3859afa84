"""What the journal keeps of a step's last error. `plain_python/` compares it with the original."""

import asyncio
import json
import logging
import subprocess
import sys
from pathlib import Path
from traceback import format_exception

import httpx
import pytest

from quorumlog import Refused, Retry, Run, StepFailed
from quorumlog._protocol.entries import FORMAT_VALUES, Entry
from quorumlog.workflows.serialization.failures import decode_failure, failure_fields
from quorumlog.workflows.serialization.refusals import decode_refusal, refusal_fields
from quorumlog.workflows.signals import Halted, NotRecorded
from tests.library.workflows.diary import Diary
from tests.library.workflows.stories import story
from tests.library.workflows.world import World, outcome, virtually


class ApiError(Exception):
    def __init__(self, **attributes: object) -> None:
        super().__init__("declined")
        vars(self).update(attributes)


def stored(error: Exception) -> Entry:
    return Entry(id="01", **failure_fields(error))


def test_no_credential_is_stored() -> None:
    secret = "hunter2"
    entry = stored(
        ApiError(token=secret, url=f"https://a/?key={secret}", headers={"x": secret}, body=secret * 99)
    )
    assert secret not in str(entry) and entry.format == FORMAT_VALUES


@pytest.mark.parametrize("text", ['{"access_token": "hunter2"}', "Bearer hunter2", "host=a password=hunter2"])
def test_no_string_that_names_a_credential_is_stored(text: str) -> None:
    assert "hunter2" not in str(stored(ApiError(detail=text, key="hunter2")))


SCRIPT = """
import sys
from quorumlog.values.classes import class_name, find_class

class Declined(Exception): ...

def main():
    print(class_name(Declined), find_class("shop:Declined") is Declined)

if __name__ == "__main__":
    main()
"""


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("arguments", [["shop.py"], ["-m", "shop"], ["-c", "import shop; shop.main()"]])
def test_a_class_is_the_same_in_a_script_and_in_its_module(tmp_path: Path, arguments: list[str]) -> None:
    (tmp_path / "shop.py").write_text(SCRIPT)
    assert subprocess.check_output([sys.executable, *arguments], cwd=tmp_path) == b"shop:Declined True\n"


def test_an_error_with_lost_attributes_can_be_logged_and_stored_again() -> None:
    try:
        object().missing  # noqa: B018
    except AttributeError as cause:
        error = ApiError(response=object())
        error.__cause__ = cause
    failure = decode_failure(stored(error))
    assert "no attribute 'missing'" in "".join(format_exception(failure))
    assert stored(failure.__cause__) == stored(error)


@pytest.mark.parametrize("base", ["Exception", "Refused"])
def test_a_class_is_imported_if_it_is_not_loaded(tmp_path: Path, monkeypatch, base: str) -> None:
    name = f"late_{base.lower()}"
    (tmp_path / f"{name}.py").write_text(f"from quorumlog import Refused\nclass Late{base}({base}): ...")
    monkeypatch.syspath_prepend(tmp_path)
    if base == "Refused":
        error = decode_refusal(Entry("refused", error=json.dumps([name, "LateRefused", {"<bases>": []}])))
    else:
        error = decode_failure(Entry("failed", error=f"{name}:LateException", details="{}")).__cause__
    assert type(error) is getattr(sys.modules.pop(name), f"Late{base}")


def test_a_class_that_is_gone_halts_the_replay() -> None:
    with pytest.raises(Halted, match="cannot import"):
        decode_failure(stored(ApiError())._replace(error="no_such_sdk:ApiError"))
    with pytest.raises(Halted, match="no such subclass"):
        decode_refusal(Entry("refused", error=json.dumps(["no_such_sdk", "Unknown", {"<bases>": []}])))


def test_a_class_that_only_the_step_had_keeps_its_name_and_bases() -> None:
    entry = stored(type("Generated", (ApiError, KeyError), {})(code=7))
    cause = decode_failure(entry._replace(error="factory:NotYetGenerated")).__cause__
    assert (type(cause).__name__, cause.code) == ("NotYetGenerated", 7)
    assert isinstance(cause, ApiError) and isinstance(cause, KeyError)


def test_an_error_of_an_earlier_release_is_as_it_was_then() -> None:
    cause = decode_failure(stored(ApiError(code=7))._replace(details="")).__cause__
    assert (type(cause), cause.args, vars(cause)) == (ApiError, ("declined",), {})


class Offer(Refused):
    reply = None


def test_a_lost_attribute_of_a_refusal_says_why() -> None:
    refusal = Offer("no")
    refusal.reply = object()
    with pytest.raises(NotRecorded, match="`reply` of this Offer is not in the journal"):
        decode_refusal(Entry("refused", data="no", **refusal_fields(refusal))).reply  # noqa: B018


@virtually
async def test_a_final_error_is_not_retried_and_its_step_is_undone(
    world: World, diary: Diary, caplog
) -> None:
    caplog.set_level(logging.ERROR)
    diary.errors["a"] = [OSError(), ExceptionGroup("tasks", [ApiError(note="for no operator")])]

    async def order(run: Run) -> None:
        try:
            await run.step(diary.write, "a", undo=diary.strike, retry=Retry(final=(KeyError, ApiError)))
        except StepFailed as failure:
            assert failure.attempts == 2
            raise

    assert "rolled back" in await outcome(world, order)
    assert diary.lines == ["a", "a", "not a (None)"]
    assert "for no operator" not in json.dumps(await story(world))


def is_missing(error: httpx.HTTPStatusError) -> bool:
    return error.response.status_code == 404


@virtually
async def test_a_function_of_the_real_error_decides_what_is_final(world: World, diary: Diary, caplog) -> None:
    errors = [httpx.HTTPStatusError("", request=None, response=httpx.Response(code)) for code in (503, 404)]
    diary.errors["a"] = [errors[0], httpx.ConnectError("down"), ExceptionGroup("tasks", errors[1:])]

    async def order(run: Run) -> int:
        try:
            await run.step(diary.write, "a", retry=Retry(final=is_missing))
        except StepFailed as failure:
            return failure.attempts

    assert await outcome(world, order) == 3
    assert "`final` has raised AttributeError" in caplog.text


def test_a_coroutine_is_no_answer() -> None:
    assert not Retry(final=lambda error: asyncio.sleep(0)).is_final(KeyError())


@pytest.mark.parametrize(
    "final",
    [KeyError(), [KeyError], (KeyError, "OSError"), KeyboardInterrupt, KeyError | OSError, asyncio.sleep],
)
def test_only_exception_classes_and_plain_functions_are_final(final) -> None:
    with pytest.raises(TypeError, match="final must be"):
        Retry(final=final)
