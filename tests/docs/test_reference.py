"""The generated references agree with the parsers and the docstrings, and leave nothing out."""

import argparse
import ast
import inspect
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import kvstore.client
from docs.reference import generate, store_client
from quorumlog import Run
from quorumlog_cli.main import build_parser

DIRECTORY = Path(generate.__file__).parent


def test_the_pages_are_up_to_date() -> None:
    assert generate.main(["--check"]) == 0, "run .venv/bin/python docs/reference/generate.py"


def test_a_stale_page_is_reported_and_rewritten(tmp_path: Path) -> None:
    for name in generate.PAGES:
        shutil.copy(DIRECTORY / name, tmp_path)
    stale = f"# Introduction\n{generate.MARKER}\n`--removed-flag`\n"
    page = tmp_path / "settings.md"
    page.write_text(stale)

    assert generate.main(["--check"], tmp_path) == 1
    assert page.read_text() == stale
    assert generate.main([], tmp_path) == 0
    text = page.read_text()
    assert text.startswith("# Introduction\n") and "--data-dir" in text and "--removed-flag" not in text


def commands(parser: argparse.ArgumentParser) -> Iterator[argparse.ArgumentParser]:
    yield parser
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for each in action.choices.values():
                yield from commands(each)


def test_every_command_and_option_is_named() -> None:
    text = "".join((DIRECTORY / name).read_text("utf-8") for name in generate.PAGES)
    parsers = list(commands(build_parser(with_server=True)))
    shown = [action for parser in parsers for action in parser._actions if action.help != argparse.SUPPRESS]
    options = {option for action in shown for option in action.option_strings} - {"-h", "--help"}

    assert options <= set(re.findall(r"-[\w-]+", text))
    assert not [parser.prog for parser in parsers if not re.search(rf"\n(\* `)?{parser.prog}", text)]
    assert "`cluster partition GROUPS`" in text and "quorumlog outbox retry SOURCE ID..." in text


def test_an_argument_without_help_is_refused() -> None:
    parser = argparse.ArgumentParser(prog="quorumlog new")
    parser.add_argument("--size")
    with pytest.raises(ValueError, match="quorumlog new: --size SIZE has no help"):
        generate.read_command("new", "", parser)


def test_every_public_name_and_method_of_the_client_is_described() -> None:
    page = (DIRECTORY / "store-client.md").read_text("utf-8")
    methods = [
        name if isinstance(member, property) else f"Client.{name}"
        for name, member in vars(kvstore.client.Client).items()
        if not name.startswith("_")
    ]
    described = re.findall(r"^(?:#+ |\* `)([\w.]+)", page, re.MULTILINE)

    assert {*kvstore.client.__all__, *methods} <= set(described)


def test_the_workflow_reference_begins_with_the_signatures_of_run() -> None:
    section = (DIRECTORY / "workflow-api.md").read_text("utf-8").split("\n## ")[1]
    (run,) = ast.parse(inspect.getsource(Run)).body
    for node in ast.walk(run):
        if isinstance(node, ast.arg):
            node.annotation = None
        elif isinstance(node, ast.arguments) and node.kwarg and node.kwarg.arg == "unknown":
            node.kwarg = None  # it only improves an error message
    signatures = [
        f"{node.name}({ast.unparse(node.args).removeprefix('self').removeprefix(', ')})"
        for node in run.body
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        and not (node.name.startswith("_") or node.decorator_list)
    ]
    first_cells = "".join(re.findall(r"(?m)^\| (.+?) \|", section)).replace('"', "'")

    assert sorted(re.findall(r"`(\w+\(.*?\))`", first_cells)) == sorted(signatures)


def test_source_lines_are_not_shown_as_attributes() -> None:
    source = """class New:
        'A class.'
        limit: int = 0
        keys: list = field(default_factory=list)
        put = _blocking(Client.put)
        def __init__(self, text):
            parts = text.split()
            self.first = parts[0]
    """
    *_, attributes = store_client.class_section(ast.parse(source).body[0])
    assert attributes.splitlines() == ["* `limit: int = 0`", "* `keys: list`", "* `first`"]


def test_a_method_without_a_docstring_is_refused() -> None:
    (node,) = ast.parse("class New:\n    'A class.'\n    def size(self): ...").body
    with pytest.raises(ValueError, match=r"New\.size has no docstring"):
        list(store_client.class_section(node))


@pytest.mark.slow
def test_the_environment_does_not_change_the_pages(tmp_path: Path) -> None:
    variables = {
        "COLUMNS": "30",
        "FORCE_COLOR": "1",
        "LC_ALL": "C",
        "HOME": str(tmp_path),
        "QUORUMLOG_CLUSTER_DIR": str(tmp_path),
        "QUORUMLOG_CLUSTER_PORT": "3379",
        "QUORUMLOG_ENDPOINTS": "127.0.0.1:1",
    }
    command = [sys.executable, generate.__file__, "--check"]
    subprocess.run(command, env=os.environ | variables, cwd=tmp_path, check=True)
