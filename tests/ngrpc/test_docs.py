"""Runs the example in ngrpc/README.md, and compares the list of options with the code."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from ngrpc import options
from ngrpc.options import Settings
from tests.docs.pages import Command, Page
from tests.docs.reader import reading

ROOT = Path(__file__).parents[2]
OPTION = re.compile(r"^ {4}(n?grpc\.\w+)(?: {2,40}(\d+))?  ", re.MULTILINE)


@pytest.mark.slow
def test_the_example(tmp_path: Path) -> None:
    page = Page.read("ngrpc/README.md")
    assert any(command.shown for command in page.commands())
    with reading(tmp_path) as reader:
        reader.follow([Command("source .venv/bin/activate"), *page.steps()])


@pytest.mark.slow
def test_grpcio_has_all_names() -> None:
    """Used where ngrpc is not compiled, or on request."""
    program = "import ngrpc as n; print(n.WHY_GRPCIO, n.server, *(getattr(n, name) for name in n.__all__))"
    environment = os.environ | {"PYTHONPATH": str(ROOT), "NGRPC": "grpcio"}
    command = [sys.executable, "-c", program]
    printed = subprocess.run(command, env=environment, capture_output=True, text=True, check=True).stdout
    assert printed.startswith("the environment has NGRPC=grpcio <function server")


def test_every_option_is_listed_with_its_default() -> None:
    listed = dict(OPTION.findall(str(options.__doc__)))
    assert set(listed) == set(options._ARGUMENTS)
    defaults = Settings()
    for argument, shown in listed.items():
        value = getattr(defaults, options._ARGUMENTS[argument])
        if argument.endswith("_ms"):
            value *= 1000
        assert shown == (value if isinstance(value, str) else str(int(value))), argument
