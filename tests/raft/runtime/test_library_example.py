"""The examples in docs/ run, and docs/raft/embedding.md names only what exists."""

import asyncio
import importlib
import inspect
import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

import raft
from raft.testing import crash_points, reference
from raft.testing.checkers import invariants
from raft.testing.nodes import instrumented
from tests.support.ports import free_ports

ROOT = Path(__file__).parents[3]
EXAMPLES = ROOT / "docs" / "examples"
PAGE = (ROOT / "docs/raft/embedding.md").read_text()
REFERENCE_PAGES = "docs/reference/raft-library.md", "docs/reference/divergence.md"
REFERENCE = "".join((ROOT / page).read_text() for page in REFERENCE_PAGES)


@pytest.mark.slow
def test_the_ledger_is_a_program() -> None:
    done = subprocess.run(
        [sys.executable, str(EXAMPLES / "durable_ledger.py"), *map(str, free_ports(3))],
        capture_output=True,
        text=True,
        timeout=120,
        env={"PYTHONPATH": str(ROOT), "GRPC_VERBOSITY": "NONE"},
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.splitlines() == [
        "ann has 100",
        "refused: ann has only 100",
        "node 3 is back with 201 accounts",
        "the log of node 3 begins after entry 1: True",
    ]


def test_the_page_begins_with_the_job_queue() -> None:
    program = (EXAMPLES / "job_queue.py").read_text().split('"""\n\n', 1)[1]
    assert PAGE.split("```python\n")[1].startswith(f"{program}```")


class Terminal:
    """One member of the job queue."""

    def __init__(self, *arguments: str) -> None:
        self._arguments = arguments

    async def __aenter__(self) -> Terminal:
        self.process = await asyncio.create_subprocess_exec(
            *(sys.executable, str(EXAMPLES / "job_queue.py"), *self._arguments),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={"PYTHONPATH": str(ROOT)},
        )
        return self

    async def type(self, line: str) -> str:
        self.process.stdin.write(f"{line}\n".encode())
        answer = await asyncio.wait_for(self.process.stdout.readline(), 60)
        return answer.decode().rstrip("\n")

    async def __aexit__(self, *_: object) -> None:
        if self.process.returncode is None:
            self.process.kill()
        await self.process.wait()


@pytest.mark.slow
async def test_the_job_queue_survives(tmp_path: Path) -> None:
    """Three processes. One is killed, and restarted with its directory alone."""
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    one, two, three = (Terminal(str(tmp_path / f"{i}"), str(i), *addresses) for i in (1, 2, 3))
    async with one, three:
        async with two:
            assert await one.type("add mow the lawn") == "added job 1"
            assert await two.type("add wash up") == "added job 2"
        assert await three.type("take") == "mow the lawn"
        async with Terminal(str(tmp_path / "2")) as again:
            assert await again.type("take") == "wash up"
            assert await again.type("take") == "nothing to do"
            assert await again.type("steal") == "type `add JOB` or `take`"


@pytest.mark.parametrize("path", sorted(EXAMPLES.glob("*.py")), ids=lambda path: path.stem)
def test_an_example_uses_public_names_alone(path: Path) -> None:
    text = path.read_text()
    assert set(re.findall(r"^(?:from|import) (raft\S*)", text, re.M)) <= {"raft"}
    assert set(re.findall(r"\braft\.([A-Za-z_]+)", text)) <= set(raft.__all__)


def test_the_page_names_only_what_exists() -> None:
    names = set(re.findall(r"\braft\.([A-Za-z_]+)", PAGE + REFERENCE)) - {"testing", "metrics"}
    assert names <= set(raft.__all__), names - set(raft.__all__)
    for name in set(re.findall(r"\bnode\.([a-z_]+)\(", PAGE + REFERENCE)):
        assert hasattr(raft.Node, name), name
    errors = re.findall(r"^\| `(\w+)` \| (yes|no|unknown) \| (yes|no) \|", REFERENCE, re.M)
    assert len(errors) == 16
    for name, applied, retryable in errors:
        error = getattr(raft, name)
        assert (error.applied, error.retryable) == (applied, retryable == "yes"), name


def test_check_explains_its_failures() -> None:
    """Except those of the library's own invariants, which no state machine can cause."""
    check = importlib.import_module("raft.testing.check")  # the module, not the function of that name
    named = set(re.findall(r"^ {4}([a-z_]+)  ", str(check.check.__doc__), re.M))
    source = "".join(map(inspect.getsource, (check, crash_points, reference, instrumented, invariants)))
    raised = set(re.findall(r'Violation\(\s*"(\w+)"', source))
    assert named <= raised, named - raised
    own = set(re.findall(r'Violation\(\s*"(\w+)"', inspect.getsource(check) + inspect.getsource(reference)))
    assert own - named == {"acknowledged_write_is_committed"}


@pytest.mark.slow
def test_the_simulation_of_the_page_passes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With one seed, which need not reach the situations that the page asserts. tests/docs runs all of it."""
    snippets = [text for text in re.findall(r"```python\n(.*?)```", PAGE, re.S) if "check(" in text]
    assert len(snippets) == 1 and "seeds=range(10)" in snippets[0]
    (tmp_path / "simulate.py").write_text(
        re.sub(r"assert reached.*", "", snippets[0].replace("range(10)", "[0]"))
    )
    monkeypatch.syspath_prepend(EXAMPLES)
    runpy.run_path(str(tmp_path / "simulate.py"))
