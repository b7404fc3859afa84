"""`quorumlog` is an ordinary package. tests/release/test_installed.py installs it beside the server."""

import inspect
import multiprocessing
import os
import shutil
import subprocess
import sys
import tomllib
from concurrent.futures import ProcessPoolExecutor
from operator import itemgetter
from pathlib import Path

import h11
import pytest

import quorumlog
from quorumlog import errors, outbox, reservations, testing
from tests.support import ROOT

PROJECT = ROOT / "packages/client"
PACKAGE = Path(quorumlog.__file__).parent
"""In PROJECT, unless the release command tests an installed wheel."""

USE = """
import sqlite3
from quorumlog import *
from quorumlog.outbox import Relay
from quorumlog.reservations import return_expired
from quorumlog.testing import everywhere
create_table(lambda: sqlite3.connect("shop.db"))
print(Saga().step("http://a.example").to_wire()["trans_type"])
"""

PUBLIC = {
    f"{module.__name__}.{name}": getattr(module, name)
    for module, names in [
        (quorumlog, quorumlog.__all__),
        (outbox, outbox.__all__),
        (testing, testing.__all__),
        (reservations, ["create_table", "return_expired"]),
        (quorumlog.tables, ["UnusableTable", "ddl"]),
    ]
    for name in names
}


def run(*command, cwd, **options):
    return subprocess.run(command, capture_output=True, text=True, timeout=300, cwd=cwd, **options)


def output_of(*command, cwd, **options):
    finished = run(*command, cwd=cwd, **options)
    assert finished.returncode == 0, finished.stdout + finished.stderr
    return finished.stdout


@pytest.fixture
def python_without_server(tmp_path):
    """Run Python in a service's directory, with only the library and its dependency on the path."""
    (tmp_path / "packages").mkdir()
    for package in (PACKAGE, Path(h11.__file__).parent):
        (tmp_path / "packages" / package.name).symlink_to(package)
    environment = os.environ | {"PYTHONPATH": str(tmp_path / "packages")}
    return lambda *arguments: run(sys.executable, "-S", *arguments, cwd=tmp_path, env=environment)


def test_it_is_released_with_the_server():
    server, library = (tomllib.loads((path / "pyproject.toml").read_text()) for path in (ROOT, PROJECT))
    server, library = server["project"], library["project"]
    assert library["version"] == server["version"]
    assert library["requires-python"] == server["requires-python"].partition(",<")[0]
    assert set(library["dependencies"]) <= set(server["dependencies"])
    assert library["optional-dependencies"].items() <= server["optional-dependencies"].items()
    assert (PROJECT / "LICENSE").read_text() == (ROOT / "LICENSE").read_text()


def test_no_distribution_needs_symbolic_links():
    """A checkout on Windows has text files in their place."""
    sources = [
        path for name in ("packages", "quorumlog_cli", "coordinator") for path in (ROOT / name).rglob("*")
    ]
    assert PROJECT / "pyproject.toml" in sources
    assert not [path for path in sources if path.is_symlink()]


@pytest.mark.slow
def test_it_needs_nothing_of_the_server(python_without_server):
    assert "No module named 'coordinator'" in python_without_server("-c", "import coordinator").stderr
    finished = python_without_server("-c", USE)
    assert (finished.stdout, finished.stderr) == ("saga\n", "")


@pytest.mark.slow
def test_modules_of_a_service_may_have_the_names_of_the_server(tmp_path):
    for name in ("coordinator", "kvstore", "raft", "ngrpc"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('the wrong module')")
    assert output_of(sys.executable, "-c", USE, cwd=tmp_path) == "saga\n"


@pytest.mark.slow
def test_without_the_server_it_has_three_commands(python_without_server):
    assert "CREATE TABLE" in python_without_server("-m", "quorumlog", "tables", "sqlite").stdout
    assert "quorumlog outbox relay" in python_without_server("-m", "quorumlog", "outbox", "--help").stdout
    checked = python_without_server("-m", "quorumlog", "check-deploy", "json:loads")
    assert "json:loads is a function, not the service's Workflows" in checked.stderr
    refused = python_without_server("-m", "quorumlog", "serve")
    assert (refused.returncode, "in a clone" in refused.stderr) == (1, True)


@pytest.mark.sampled(cases=44)
@pytest.mark.parametrize("name", PUBLIC)
def test_tools_find_the_source_and_the_documentation(name):
    public = PUBLIC[name]
    assert Path(inspect.getsourcefile(public)).is_relative_to(PACKAGE)
    assert public.__doc__ and public.__doc__.splitlines()[0].strip() in inspect.getsource(public)


def test_a_misspelled_name_is_an_import_error():
    with pytest.raises(ImportError, match="cannot import name 'Sega' from 'quorumlog'"):
        from quorumlog import Sega  # noqa: F401


@pytest.mark.slow
def test_exceptions_pass_through_a_process_pool():
    kinds = [kind for kind in vars(errors).values() if inspect.isclass(kind) and issubclass(kind, Exception)]
    arguments = {errors.Refused: ("sold out",), errors.StepFailed: ("charge", 2, "no answer")}
    sent = [kind(*arguments.get(kind, ("order-1", "sold out"))) for kind in kinds]
    assert len(sent) >= 9
    sent[-1].add_note("a note")
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        received = pool.submit(itemgetter(0), [sent]).result()
    assert [(type(error), str(error), vars(error)) for error in received] == [
        (type(error), str(error), vars(error)) for error in sent
    ]


@pytest.mark.slow
def test_pip_installs_it_from_its_own_directory(tmp_path):
    sources, environment = tmp_path / "sources", tmp_path / "environment"
    shutil.copytree(PROJECT, sources, ignore=shutil.ignore_patterns("build", "*.egg-info", "__pycache__"))
    output_of(sys.executable, "-m", "venv", environment, cwd=tmp_path)
    output_of(environment / "bin/pip", "install", "-c", ROOT / "constraints.txt", sources, cwd=tmp_path)
    shutil.rmtree(sources)
    python = environment / "bin/python"
    assert output_of(python, "-c", USE, cwd=tmp_path) == "saga\n"

    (tmp_path / "service.py").write_text(
        "import quorumlog\n"
        "from quorumlog.outbox import Relay\n"
        "from quorumlog.testing import everywhere\n"
        "reveal_type(quorumlog.Saga())\n"
        "quorumlog.Sega()\n"
    )
    checked = run(sys.executable, "-m", "mypy", "--python-executable", python, "service.py", cwd=tmp_path)
    assert 'service.py:4: note: Revealed type is "quorumlog.transactions.Saga"' in checked.stdout
    assert 'service.py:5: error: Module has no attribute "Sega"' in checked.stdout
    assert "Found 1 error" in checked.stdout
