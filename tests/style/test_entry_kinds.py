"""mypy rejects a misspelt kind of journal entry after `==` and `case`, but not in a tuple after `in`."""

import ast
from typing import get_args

from quorumlog._protocol.entries import Kind
from tests.support import ROOT


def test_tuples_of_kinds_name_only_kinds() -> None:
    sources = [*ROOT.glob("coordinator/**/*.py"), *ROOT.glob("packages/client/quorumlog/**/*.py")]
    unknown = [
        f"{path.name}:{member.lineno}: {member.value}"
        for path in sources
        if "_protocol.entries" in (text := path.read_text()) or path.parent.name == "_protocol"
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Compare) and getattr(node.left, "attr", "") == "kind"
        for member in getattr(node.comparators[0], "elts", ())
        if isinstance(member, ast.Constant) and member.value not in get_args(Kind)
    ]
    assert not unknown
