"""Which changes of a workflow `across_deploy` accepts, and what it says of the others."""

import runpy
import sqlite3
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from importlib import import_module
from pathlib import Path

import pytest

from quorumlog import Run, Workflows, create_table
from quorumlog.testing import Outcome, across_deploy
from tests.support import ROOT

STEPS = """
from dataclasses import dataclass
from quorumlog import Refused

class SoldOut(Refused): ...
class BankDown(Exception): ...

@dataclass
class Receipt:
    euros: int

def check() -> None: ...
def charge() -> Receipt: return Receipt(6)
def refund() -> None: ...
def reserve() -> None: raise SoldOut("no apples")
def call_bank() -> None: raise BankDown("closed")
"""
HEAD = """
from quorumlog import *
from .steps import *

flows = Workflows("shop")

@flows.workflow
async def order(run, kilos: int) -> int:
"""
PAYS = """
    await run.step(charge, undo=refund)
    await run.sleep(86_400)
    return kilos
"""
CATCHES = """
    try:
        await run.step(reserve)
    except SoldOut:
        await run.step(check)
    except (Refused, StepFailed):
        pass
    return kilos
"""
CLOSED = """
    await run.step(enter)

class Closed(Refused): ...
def enter() -> None: raise Closed("it is Sunday")
"""
FAILS = """
    try:
        await run.step(call_bank, retry=Retry(attempts=1))
    except StepFailed as error:
        if isinstance(error.__cause__, BankDown):
            await run.step(check)
    return kilos
"""
WAITS = """
    await run.receive("approval")
    return kilos
"""
WITH_CHILD = """
    return await run.step(pack.run, "parcel")

@flows.workflow
async def pack(run) -> int:
    await run.step(check)
    await run.sleep(60)
    return 1
"""
ENDLESS = """
    await run.step(charge)
    await run.continue_as_new(kilos + 1)
"""
INSERTED = {"await run.step(charge": "await run.step(check)\n    await run.step(charge"}
PATCHED = {
    "await run.step(charge": "if await run.patched('p'): await run.step(check)\n    await run.step(charge"
}
PLAIN = {"async ": "", "await ": "", "Workflows(": "SyncWorkflows("}


@pytest.fixture
def deploy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., int]]:
    """Test a deploy from a package with this function to one in which some texts are replaced."""

    def load(package: str, body: str, changes: dict[str, str]):
        (tmp_path / package).mkdir()
        for name, source in {"__init__": "", "steps": STEPS, "orders": HEAD + body}.items():
            for old, new in changes.items():
                source = source.replace(old, new)
            (tmp_path / package / f"{name}.py").write_text(source)
        monkeypatch.syspath_prepend(tmp_path)
        names = vars(import_module(f"{package}.orders"))
        return names.get("order") or names["order_v2"]

    def deploy(body: str, changes: dict[str, str], both: dict[str, str] | None = None, **options) -> int:
        old, new = load("shop_v1", body, both or {}), load("shop_v2", body, changes | (both or {}))
        return across_deploy(old, new, 3, messages={"approval": [True]}, **options)

    yield deploy
    for name in [name for name in sys.modules if name.startswith("shop_v")]:
        del sys.modules[name]


def slow(*values: object):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("body", "changes"),
    [
        slow(PAYS, {}),
        slow(PAYS, PATCHED),
        slow(PAYS, {"return kilos": "await run.step(check)\n    return kilos"}),
        slow(PAYS, {"def charge": "def pay", "step(charge": "step(pay, name='charge'"}),
        slow(
            PAYS,
            {"kilos: int": "kilos: int, gift: bool = False", "euros: int": "euros: int\n    tip: int = 0"},
        ),
        slow(WITH_CHILD, {}),
        (CATCHES, {}),
        slow(FAILS, {}),
    ],
    ids=["same", "patched", "appended", "named", "defaults", "child", "refusal", "failure"],
)
def test_a_compatible_change_passes(deploy, body: str, changes: dict[str, str]) -> None:
    assert deploy(body, changes) > 10


STUCK = {
    "inserted": (PAYS, INSERTED, "the beginning of charge is stored", "now it is step check", "run.patched"),
    "removed": (PAYS, {"await run.sleep(86_400)": ""}, "a timer is stored", "returns without", "run.patched"),
    "renamed": (PAYS, {"charge": "pay"}, "the beginning of charge is stored", "now it is step pay", "name="),
    "no undo": (PAYS, {", undo=refund": ""}, "after the fault", "had the compensation", "Keep the comp"),
    "parameter": (PAYS, {"kilos: int": "kilos: int, gift"}, "is sent", "argument: 'gift'", "old parameters"),
    "argument": (PAYS, {"kilos: int": "kilos: Receipt"}, "is sent", "it was started with", "old parameters"),
    "result": (
        PAYS,
        {"euros: int": "euros: int\n    tip: int", "Receipt(6)": "Receipt(6, 0)"},
        "the outcome of charge is stored",
        "the recorded result of charge",
        "new field a default",
    ),
    "function": (PAYS, {"def order": "def order_v2"}, "is sent", "a workflow called order", "the old name"),
    "exception": (CLOSED, {"Closed": "Shut"}, "refusal of enter is stored", "no such subclass", "class"),
    "message": (WAITS, {"approval": "consent"}, "is sent", "waits for a message consent", "supply it in the"),
    "child": (WITH_CHILD, {"step(check)": "step(refund)"}, "check is stored", "step refund", "run.patched"),
}


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(("body", "changes", "place", "cause", "hint"), STUCK.values(), ids=STUCK)
def test_a_stuck_workflow_is_reported(deploy, body, changes, place: str, cause: str, hint: str) -> None:
    with pytest.raises(AssertionError, match=r"^After this deploy, a workflow would get stuck") as error:
        deploy(body, changes)
    report, _, trace = str(error.value).partition("The trace:")
    parts = report.replace("Cause:", "Hint:").split("Hint:")
    assert [text in part for text, part in zip((place, cause, hint), parts, strict=True)] == [True] * 3, (
        report
    )
    assert "<- the old code stops here\n    the new code takes over" in trace


@pytest.mark.parametrize("changes", [INSERTED, slow(PATCHED)])
def test_without_asyncio(deploy, changes: dict[str, str]) -> None:
    if changes is PATCHED:
        deploy(PAYS, changes, PLAIN)
    else:
        with pytest.raises(AssertionError, match="now it is step check"):
            deploy(PAYS, changes, PLAIN)


@pytest.mark.slow
def test_an_endless_workflow_takes_a_patch(deploy) -> None:
    deploy(ENDLESS, PATCHED, rounds=2, check=lambda outcome: outcome.is_running or bool(outcome.rolled_back))


def test_the_result_of_a_finished_workflow_must_stay_readable(deploy) -> None:
    with pytest.raises(
        AssertionError, match="`result` would fail for a workflow that the old code has finis"
    ):
        deploy(WAITS, {"int) -> int": "int) -> Receipt", "return kilos": "return Receipt(kilos)"})


@pytest.mark.slow
def test_check_gets_cancelled_runs_only_on_request(deploy) -> None:
    with pytest.raises(AssertionError, match=r"(?s)`check` would fail.*cancelled: injected by the test"):
        deploy(WAITS, {}, check=lambda outcome: not outcome.rolled_back, cancels=True)
    old, new = (sys.modules[f"shop_v{version}.orders"].order for version in (1, 2))
    across_deploy(old, new, 3, messages={"approval": [True]}, check=lambda outcome: not outcome.rolled_back)


@pytest.mark.slow
def test_the_new_code_may_fix_a_workflow_that_gets_stuck_in_the_old(deploy) -> None:
    deploy(CATCHES.replace("pass", "raise KeyError"), {"raise KeyError": "pass"})


def test_the_workflows_must_be_two_versions_of_one_service() -> None:
    async def order(run: Run) -> None: ...

    old = Workflows("shop").workflow(order)
    for new in (old, Workflows("bank").workflow(order)):
        with pytest.raises(ValueError, match="separate `Workflows` with the same name"):
            across_deploy(old, new)
    with pytest.raises(TypeError, match="`old` and `new` must be functions"):
        across_deploy(old, order)


@pytest.mark.slow
def test_the_example() -> None:
    names = runpy.run_path(str(ROOT / "examples/workflow/test_deploy.py"))
    names["test_an_inserted_step_leaves_orders_stuck"]()
    names["test_with_a_patch_all_orders_finish"]()


@pytest.mark.slow
def test_a_patch_before_a_transaction_does_not_repeat_it(tmp_path: Path) -> None:
    def connect() -> sqlite3.Connection:
        return sqlite3.connect(tmp_path / "shop.db")

    def fresh() -> None:
        (tmp_path / "shop.db").unlink(missing_ok=True)
        with closing(connect()) as database:
            database.execute("CREATE TABLE charges (euros)")
        create_table(connect)

    def charge(cursor: sqlite3.Cursor) -> None:
        cursor.execute("INSERT INTO charges VALUES (6)")

    def version(is_new: bool):
        async def order(run: Run) -> None:
            if is_new and await run.patched("p"):  # this changes the id by which the barrier knows `charge`
                await run.step(int)
            await run.transaction(connect, charge)

        return Workflows("shop").workflow(order)

    def check(outcome: Outcome) -> None:
        with closing(connect()) as database:
            assert len(database.execute("SELECT * FROM charges").fetchall()) <= 1

    across_deploy(version(False), version(True), fresh=fresh, check=check)
