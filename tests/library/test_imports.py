"""The library loads its names on first use, and the server loads only the protocol."""

import ast
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

import quorumlog


def output_of(code: str) -> list[str]:
    return subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True
    ).stdout.split()


def test_each_name_is_the_one_that_type_checkers_see() -> None:
    tree = ast.parse(Path(quorumlog.__file__).read_text())
    declared = {
        alias.name: getattr(import_module(f"quorumlog.{node.module}"), alias.name)
        if node.module
        else import_module(f"quorumlog.{alias.name}")
        for node in ast.walk(tree)
        if isinstance(node, ast.ImportFrom) and node.level
        for alias in node.names
    }
    assert declared == {name: getattr(quorumlog, name) for name in [*quorumlog.__all__, "testing"]}
    assert {*quorumlog.__all__} <= {*dir(quorumlog)}
    assert not hasattr(quorumlog, "Sage")


@pytest.mark.slow
def test_a_module_does_not_hide_the_function_of_its_name() -> None:
    code = "import quorumlog.outcomes; print(callable(quorumlog.outcomes), quorumlog.errors.__name__)"
    assert output_of(code) == ["True", "quorumlog.errors"]


def test_the_server_loads_only_the_protocol_and_the_name_cache() -> None:
    loaded = output_of("import sys, quorumlog_server.coordinator.service; print(*sys.modules)")
    parts = {name.split(".")[1] for name in loaded if name.startswith("quorumlog.")}
    assert parts == {
        "_disk_sync",
        "_protocol",
        "_text",
        "cancellation",
        "errors",
        "io",
        "keepalive",
        "names",
        "tls",
    }
    assert "aiohttp" not in loaded
