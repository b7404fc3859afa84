"""`quorumlog tx lint`: checks requests for transactions before anybody sends them."""

from __future__ import annotations

import argparse
import sys

from coordinator.api.lint import lint
from quorumlog_cli.console.exits import Exit
from quorumlog_cli.console.output import Output


def run(args: argparse.Namespace, output: Output) -> Exit:
    """Check each file. Print what is wrong with it, and what may go wrong later."""
    found = {path: _problems(path) for path in args.files}
    if output.is_json:
        output.json(found)
    else:
        for path, problems in found.items():
            for problem in problems:
                output.line(f"{path}: {problem}")
    return Exit.REFUSED if any(found.values()) else Exit.OK


def _problems(path: str) -> list[str]:
    try:
        return lint(_read(path))
    except OSError as error:
        return [str(error)]


def _read(path: str) -> bytes:
    if path == "-":
        return sys.stdin.buffer.read()
    with open(path, "rb") as file:
        return file.read()
