"""Runs that fail or are interrupted resume rightly. The suites are two small files, which pytest runs."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.suites import runner
from tests.suites.table import SUITES, Suite
from tests.support import ROOT

pytestmark = pytest.mark.slow

SUITE = """
import os, pytest

def trouble(test):
    return os.environ.get("TROUBLE_" + test)

@pytest.fixture(params="123")
def test_name(request):
    name = __name__ + request.param
    yield name
    assert trouble(name) != "teardown"

def test(test_name):
    with open("ran", "a") as file:
        print(test_name, file=file)
    assert os.nice(0) == 19 or trouble(test_name) != "priority"
    if trouble(test_name) == "crash":
        os._exit(1)
    if trouble(test_name) == "interrupt":
        raise KeyboardInterrupt
    assert trouble(test_name) != "assertion"
"""


@pytest.fixture(params=["-n0", "-n1"])
def run(request, tmp_path, monkeypatch, capsys):
    """Runs the suites a and b. Returns whether they have passed, the tests that ran, and the output."""
    monkeypatch.chdir(tmp_path)
    for name in "ab":
        Path(f"{name}.py").write_text(SUITE)

    def run(resume=False, **troubles):
        variables = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        variables |= {f"TROUBLE_{test}": trouble for test, trouble in troubles.items()}

        def run_tests(name, options):
            command = [sys.executable, "-m", "pytest", "-p", "xdist.plugin", request.param, f"{name}.py"]
            status = subprocess.call([*command, *options], env=variables)
            if status == pytest.ExitCode.INTERRUPTED:
                raise KeyboardInterrupt
            return status

        Path("ran").write_text("")
        has_passed = runner.run_suites(["a", "b"], resume, run_tests)
        return has_passed, sorted(Path("ran").read_text().split()), capsys.readouterr().out

    return run


@pytest.mark.parametrize("trouble", ["assertion", "teardown", "crash"])
def test_only_the_failure_is_repeated(run, trouble):
    has_passed, ran, output = run(a3=trouble)
    assert (has_passed, ran) == (False, ["a1", "a2", "a3", "b1", "b2", "b3"])
    assert re.search(r"(?m)^a .* FAILED .* \./tests/run --suite a --resume$", output)

    assert run(resume=True, a3="assertion")[:2] == (False, ["a3"])

    has_passed, ran, output = run(resume=True)
    assert (has_passed, ran) == (True, ["a3"])
    assert "FAILED, then passed: a.py::test[3]" in output
    assert re.search(r"(?m)^a .* FAILED, then FAILED, then passed +3 passed$", output)
    assert run(resume=True)[:2] == (True, [])


def test_an_interrupted_run_goes_on_where_it_stopped(run):
    assert run()[0]  # these passes must not count for the next run
    has_passed, ran, output = run(a2="interrupt")
    assert (has_passed, ran) == (False, ["a1", "a2"])
    assert re.search(r"(?m)^a .* interrupted .*\nb .* not run ", output)
    assert run(resume=True)[:2] == (True, ["a2", "a3", "b1", "b2", "b3"])


def test_a_suite_that_only_computes_runs_in_the_background(run, monkeypatch):
    monkeypatch.setitem(SUITES, "a", Suite("", only_computes=True))
    has_passed, ran, output = run(a1="priority", a2="assertion")
    assert (has_passed, len(ran)) == (False, 6)
    assert re.search(r"(?m)^E .*'assertion'(.|\n)*^a .* FAILED +2 passed, 1 failed ", output)


def test_a_pass_is_repeated_only_with_other_files(run, monkeypatch):
    inputs = {"a": "old", "b": "old"}
    monkeypatch.setattr(runner, "digest_of_inputs", inputs.get)
    assert not run(a3="assertion")[0]
    inputs["a"] = "new"
    assert run(resume=True)[:2] == (True, ["a3"])
    assert run()[:2] == (True, ["a1", "a2", "a3"])
    assert run()[:2] == (True, [])
