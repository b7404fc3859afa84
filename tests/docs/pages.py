"""Finds what a page of the manual tells its reader to do."""

import ast
import builtins
import re
import shlex
import symtable
import textwrap
from collections.abc import Iterator
from typing import NamedTuple

from tests.support import ROOT

EXAMPLES = {
    path.relative_to(ROOT).as_posix(): path.read_text("utf-8")
    for directory in ("examples", "docs/examples")
    for path in sorted((ROOT / directory).rglob("*.py"))
}

FULL_TRANSLATIONS = (
    "README.zh.md",
    "docs/raft/how-it-works.zh.md",
    "docs/raft/semi-sync.zh.md",
    "docs/transactions/kafka.zh.md",
)
"""These have the same steps as their English pages, so only those are run."""

SEQUELS = {"docs/workflows/workers.md": "docs/transactions/kafka.md"}
"""Each of these pages builds on the files and the data that another one leaves, so the two are run as one."""

_BLOCK = re.compile(r"^( *)```(\w*)\n(.*?)^\1```", re.MULTILINE | re.DOTALL)
_FILE_NAME = re.compile(r"(?://|#) (\w+\.\w+)\n")
_PIP_INSTALL = re.compile(r"(?:\S*python3? -m pip|\S*pip) install (.*)", re.DOTALL)


class Command(NamedTuple):
    """A command of a console block, with the output that the page shows for it."""

    line: str
    shown: str = ""

    @property
    def words(self) -> list[str]:
        return shlex.split(self.line.replace("\\\n", " "), comments=True)

    @property
    def is_background(self) -> bool:
        return self.words[-1:] == ["&"]

    @property
    def installs(self) -> list[str]:
        """The arguments of `pip install`, or none if this is another command."""
        found = _PIP_INSTALL.fullmatch(self.line)
        return Command(found[1]).words if found else []


class File(NamedTuple):
    """A code block that the reader saves."""

    name: str
    text: str


class Program(NamedTuple):
    """A Python block that runs on its own."""

    text: str

    def steps(self, *, is_server: bool = False) -> list[File | Command]:
        """Return how to run it. It is saved beside the manual's other programs, which it may import."""
        path = "docs/examples/program.py"
        return [File(path, self.text), Command(f"python {path}{' &' * is_server}")]


type Step = Command | File | Program


class Page(NamedTuple):
    path: str
    text: str

    @classmethod
    def read(cls, path: str) -> Page:
        return cls(path, (ROOT / path).read_text("utf-8"))

    @property
    def is_readme(self) -> bool:
        return self.path.startswith("README")

    def blocks(self) -> list[tuple[str, str]]:
        """Return the language and the text of each code block."""
        return [(language, textwrap.dedent(text)) for _, language, text in _BLOCK.findall(self.text)]

    def steps(self) -> Iterator[Step]:
        for language, text in self.blocks():
            if language == "console":
                yield from _commands(text)
            elif named := _FILE_NAME.match(text):
                yield File(named[1], text)
            elif language == "python" and _is_whole(text) and not quoted_examples(text):
                yield Program(text)

    def commands(self) -> list[Command]:
        return [step for step in self.steps() if isinstance(step, Command)]


def runnable_pages() -> list[Page]:
    """Return the pages that have something to run."""
    paths = sorted([*ROOT.glob("README*.md"), *(ROOT / "docs").rglob("*.md")])
    texts = {path.relative_to(ROOT).as_posix(): path.read_text("utf-8") for path in paths}
    for sequel, first in SEQUELS.items():
        texts[sequel] = texts.pop(first) + texts[sequel]
    pages = (Page(path, text) for path, text in texts.items())
    return [page for page in pages if any(not isinstance(step, File) for step in page.steps())]


def quoted_examples(code: str) -> list[str]:
    """Return the example files that contain this code, apart from indentation and lines that are `...`."""
    parts = re.split(r"^\.\.\.\n", _unindented(code), flags=re.MULTILINE)
    pattern = re.compile("^" + "(?:.*\n)*?".join(map(re.escape, parts)), re.MULTILINE)
    return [path for path, text in EXAMPLES.items() if pattern.search(_unindented(text))]


def _unindented(code: str) -> str:
    return "".join(f"{line.strip()}\n" for line in code.splitlines() if line.strip())


def _commands(block: str) -> Iterator[Command]:
    for text in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]:
        line, _, shown = text.partition("\n")
        while shown and _is_continued(line):
            more, _, shown = shown.partition("\n")
            line += f"\n{more}"
        yield Command(line, shown)


def _is_continued(line: str) -> bool:
    """Whether a command ends with a backslash or inside quotes."""
    try:
        shlex.split(line, comments=True)
    except ValueError:
        return True
    return False


def _is_whole(code: str) -> bool:
    """Whether the code imports something, and defines every name that it uses."""
    try:
        compile(code, "page", "exec")
    except SyntaxError:  # a fragment, such as one with `await` outside a function
        return False
    module = symtable.symtable(code, "page", "exec")
    defined = {each.get_name() for each in module.get_symbols() if each.is_assigned() or each.is_imported()}
    has_import = any(isinstance(node, ast.Import | ast.ImportFrom) for node in ast.parse(code).body)
    return has_import and set(_global_names(module)) <= {*defined, *dir(builtins), "__file__"}


def _global_names(scope: symtable.SymbolTable) -> Iterator[str]:
    yield from (each.get_name() for each in scope.get_symbols() if each.is_global())
    for inner in scope.get_children():
        yield from _global_names(inner)
