"""Static checks of the pages and the example files. They find a missing `pip install` without a cluster."""

import ast
from collections.abc import Iterator
from itertools import chain
from pathlib import PurePath

import pytest

from tests.docs.environment import importable_modules
from tests.docs.pages import EXAMPLES, File, Page, Program, quoted_examples, runnable_pages
from tests.support import ROOT

PAGES = runnable_pages()


def missing_packages(page: Page) -> Iterator[str]:
    """Yield each module that a page needs before one of its commands has installed it."""
    installed: list[str] = []
    files = dict(EXAMPLES)
    steps = (each.steps() if isinstance(each, Program) else [each] for each in page.steps())
    for step in chain.from_iterable(steps):
        if isinstance(step, File):
            files[step.name] = step.text
            continue
        installed += step.installs
        needed = {name for word in step.words if word in files for name in imports_of(word, files)}
        generated = {name for name in needed if "_pb2" in name}
        yield from sorted(needed - generated - importable_modules(*installed))


def imports_of(path: str, files: dict[str, str]) -> Iterator[str]:
    """Yield the modules that a file imports. For one of the other files, yield what that imports instead."""
    for name in imports(files[path]) if path.endswith(".py") else ():
        candidates = (PurePath(path).with_name(f"{name}.py").as_posix(), f"docs/examples/{name}.py")
        local = next((each for each in candidates if each in files), None)
        yield from imports_of(local, files) if local else [name]


def imports(code: str) -> set[str]:
    nodes = list(ast.walk(ast.parse(code)))
    modules = [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    modules += [str(node.module) for node in nodes if isinstance(node, ast.ImportFrom)]
    return {module.partition(".")[0] for module in modules}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.path)
def test_a_page_installs_what_its_programs_import(page: Page) -> None:
    assert not list(missing_packages(page))


def test_a_missing_pip_line_is_found() -> None:
    run, install = "$ python examples/tcc/seats.py &\n", "$ pip install fastapi uvicorn\n"
    assert list(missing_packages(Page("a.md", f"```console\n{install}{run}```"))) == ["sqlalchemy"]
    assert len(list(missing_packages(Page("a.md", f"```console\n{run}{install}```")))) == 3


def test_a_page_runs_every_example() -> None:
    """The programs in docs/examples have tests of their own, and may need only the runtime dependencies.
    tests/process/search runs the classic bugs."""
    run = {word for page in PAGES for command in page.commands() for word in command.words}
    run |= {
        PurePath(path).with_name(f"{name}.py").as_posix()
        for path in run & EXAMPLES.keys()
        if path.endswith(".py")
        for name in imports(EXAMPLES[path])
    }
    others = {path for path in EXAMPLES if not path.startswith("examples/classic_bugs/")} - run
    assert not [path for path in others if path.startswith("examples/")]
    assert {name for path in others for name in imports_of(path, EXAMPLES)} <= importable_modules()


@pytest.mark.parametrize("path", sorted(path.name for path in ROOT.glob("README*.md")))
def test_the_readme_quotes_the_shop(path: str) -> None:
    excerpts = [text for language, text in Page.read(path).blocks() if language == "python"]
    assert any("examples/shop.py" in quoted_examples(text) for text in excerpts)


def test_the_page_on_workflows_quotes_its_examples() -> None:
    programs = [
        text for language, text in Page.read("docs/workflows/writing.md").blocks() if language == "python"
    ]
    assert programs[0] == EXAMPLES["examples/workflow/order.py"]
    workers = Page.read("docs/workflows/workers.md")
    files = {step.text for step in workers.steps() if isinstance(step, File)}
    programs += [text for language, text in workers.blocks() if language == "python" and text not in files]
    assert all(map(quoted_examples, programs))


def test_an_excerpt_may_differ_only_in_indentation_and_omissions() -> None:
    assert quoted_examples("order = Saga()\n...\nawait coordinator.run(order)\n") == ["examples/shop.py"]
    assert not quoted_examples("order = Saga()\nawait coordinator.run(order)\n")
