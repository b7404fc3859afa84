"""What each pattern leaves behind after each fault, and how `demo patterns` shows it."""

import json
import logging
import re
from pathlib import Path

import pytest

from quorumlog_cli.demo.commit_protocols import Fault
from quorumlog_cli.demo.outcomes import FAULT_TARGETS, PATTERNS, STEPS
from quorumlog_cli.demo.patterns import run
from quorumlog_cli.demo.patterns_page import as_html
from quorumlog_cli.main import main
from tests.support.browser import CHROMIUM, Browser

VERDICTS = {"D": "done", "U": "undone", "H": "half done", "R": "reserved", "L": "locked", "T": "torn"}
EXPECTED = {
    # Two-phase commit, three-phase commit, XA, TCC, saga, message: after the steps 1, 2, 3 and 4
    ("crash", "coordinator"): "UUDDDD UUDDDD LUDDDD DDDDDD",
    ("crash", "order"): "UUUUHH UUHHDD UUHHDD DUDDDD",
    ("crash", "stock"): "UUUUHH UUUUHH UUHHDD HUHHDD",
    ("crash", "payment"): "UUUUHH UUUUHH UUUUDD HUHHDD",
    ("cut", "coordinator"): "UUDDDD UUDDDD LUDDDD DDDDDD",
    ("cut", "order"): "LULRHH LULHDD LULHDD DTDDDD",
    ("cut", "stock"): "UUUUHH LULRHH LULHDD LULHDD",
    ("cut", "payment"): "UUUUHH UUUUHH LULRDD LULHDD",
}


@pytest.mark.slow
@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize(("kind", "node"), EXPECTED)
def test_each_fault_at_each_step(kind, node, step) -> None:
    outcomes = run(Fault(kind, node, step))
    expected = EXPECTED[kind, node].split()[step - 1]
    assert [outcome.verdict for outcome in outcomes] == [VERDICTS[letter] for letter in expected]
    for outcome in outcomes:
        assert not {"locked", "reserved"} & {part.has for part in outcome.end}, "something is left forever"
        assert {part.trouble for part in outcome.end} == {""}


def test_the_simulated_nodes_log_no_warnings(caplog: pytest.LogCaptureFixture) -> None:
    """They would be printed around the table, once for every run that loses a node."""
    run(Fault("crash", "coordinator", 3))
    assert caplog.messages == []
    assert logging.getLogger("coordinator").level == logging.NOTSET


@pytest.mark.slow
def test_what_can_be_chosen_is_there(capsys: pytest.CaptureFixture[str]) -> None:
    for option, kind in (("--kill", "crash"), ("--cut", "cut")):
        for node in FAULT_TARGETS:
            assert main(["demo", "patterns", "-o", "json", option, node, "--step", "4"]) == 0
            told = json.loads(capsys.readouterr().out)
            assert told["fault"] == {"kind": kind, "node": node, "after": 4}
            assert [pattern["name"] for pattern in told["patterns"]] == [each.name for each in PATTERNS]
    assert main(["demo", "3pc", "--cut", "order"]) == 2
    assert "belong to `demo patterns`" in capsys.readouterr().err


@pytest.mark.slow
def test_the_default_tells_the_patterns_apart(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["demo", "patterns", "--report", str(tmp_path / "patterns.html")]) == 0
    rows = [
        re.split(" {2,}", line.strip()) for line in capsys.readouterr().out.splitlines() if "    " in line
    ]
    assert rows[:7] == [
        ["PATTERN", "DURING THE FAULT", "AFTERWARDS"],
        ["Two-phase commit", "blocked: stock locked", "cancelled"],
        ["Three-phase commit", "cancelled", "cancelled"],
        ["XA", "blocked: stock locked", "cancelled"],
        ["TCC", "pending: stock reserved", "cancelled"],
        ["Saga", "half done: only order and stock", "completed"],
        ["Message", "half done: only order and stock", "completed"],
    ]
    assert rows[8] == ["Two-phase commit", "blocked: order, stock and payment locked", "cancelled"]
    assert rows[10] == ["XA", "completed", "completed"]
    assert rows[16] == ["Three-phase commit", "half done: only order", "INCONSISTENT: only order done"]


@pytest.fixture
def page(tmp_path: Path) -> Path:
    """The page with two faults. It begins with the first."""
    dead, torn = Fault("crash", "coordinator", 3), Fault("cut", "order", 4)
    file = tmp_path / "patterns.html"
    file.write_text(as_html({fault: run(fault) for fault in (dead, torn)}, dead))
    return file


@pytest.mark.slow
async def test_the_page_shows_what_one_chooses(page: Path, tmp_path: Path) -> None:
    if CHROMIUM is None:
        pytest.skip("chromium is not installed")
    (tmp_path / "browser").mkdir()
    async with Browser(tmp_path / "browser") as browser:
        await browser.look(width=1920, height=1080)
        await browser.open(page.as_uri())
        shown = await browser.run("document.querySelector('main').innerText")
        assert shown.startswith("The coordinator dies when all three have done their parts")
        assert "Locked\nuntil the repair: order, stock and payment" in shown and "Inconsistent" not in shown
        await browser.run("for (const id of ['cut-order', 'step-4']) document.getElementById(id).click()")
        shown = await browser.run("document.querySelector('main').innerText")
        assert shown.startswith(
            "The order service is cut off when all three have agreed, but only order has been told"
        )
        assert "Inconsistent\npermanently: order did it, stock and payment did not" in shown
        assert await browser.run("document.documentElement.scrollHeight") <= 1080, "one need not scroll"
        await browser.look(width=390, height=844)
        assert await browser.run("document.documentElement.scrollWidth") == 390
        assert not browser.console
