"""Every documented command works in the environment that its page has set up."""

import os
import shlex
import subprocess
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.docs.pages import FULL_TRANSLATIONS, Command, Page, Step, runnable_pages
from tests.docs.reader import reading
from tests.support import ROOT
from tests.support.servers import Postgres, Server
from tests.support.servers.kafka import Kafka

ACTIVATE = Command("source .venv/bin/activate")
BRIEF_BENCH = "--rounds 1 --duration 2 --in-flight 4 --timeout 60"
PAGES = [page for page in runnable_pages() if page.path not in FULL_TRANSLATIONS]


def with_flags(steps: Iterable[Step], **flags: str) -> Iterator[Step]:
    """Append flags to the named commands of cluster.sh."""
    for step in steps:
        match step:
            case Command(words=["./cluster.sh", name, *_]) if name in flags:
                yield step._replace(line=f"{shlex.join(step.words)} {flags[name]}")
            case _:
                yield step


@pytest.mark.slow
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.path)
def test_page(page: Page, tmp_path: Path, servers: Callable[[Any], Any]) -> None:
    # PostgreSQL refuses to run as root, which tests may be. So pages start it in an `sh` block.
    variables = new_database(servers(Postgres), page) if "PGHOST" in page.text else {}
    if "confluent_kafka.admin" in page.text:  # the mock broker cannot create topics
        variables["QUORUMLOG_KAFKA"] = servers(Kafka).address
    if "outside the clone" in page.text:  # where the project's settings do not apply
        variables["PYTEST_ADDOPTS"] = f"--config-file={os.devnull} --rootdir=."
    with reading(tmp_path, variables) as reader:
        if not page.is_readme:
            reader.follow([Command("./cluster.sh start"), ACTIVATE])
        before = untracked_files(reader.clone)
        reader.follow(with_flags(page.steps(), bench="--timeout 60"))
        left = untracked_files(reader.clone) - before
    assert not [path for path in left if path.endswith(".db") or path.startswith("examples/")]


def test_the_shop_of_the_readme(tmp_path: Path) -> None:
    """The part of the README that is fast enough for every run. One node is enough for it."""
    commands = Page.read("README.md").commands()
    shop = [each for each in commands if each.installs or "shop.py" in each.line or "/buy" in each.line]
    assert len(shop) >= 3
    with reading(tmp_path) as reader:
        reader.follow([Command("./cluster.sh start 1"), ACTIVATE, *shop])


@pytest.mark.slow
def test_the_quick_start_without_a_compiler(tmp_path: Path) -> None:
    commands = Page.read("README.md").commands()
    last = next(index for index, each in enumerate(commands) if each.line.startswith("./cluster.sh bench"))
    commands[last] = commands[last]._replace(shown="")  # a brief run has other rows
    with reading(tmp_path) as reader:
        for module in reader.clone.glob("[!.]*/**/*.so"):
            module.unlink()
        reader.follow(with_flags(commands[: last + 1], demo="--short", bench=BRIEF_BENCH))
        logs = [*tmp_path.glob("*.log"), *reader.clone.glob(".cluster/n*/log")]
        printed = "\n".join(log.read_text() for log in logs)
    assert "serving with grpcio" in printed
    assert "Traceback" not in printed


def new_database(postgres: Server, page: Page) -> dict[str, str]:
    """Create an empty database for a page, and return the variables that lead to it."""
    name = Path(page.path).stem.replace(".", "_").replace("-", "_")
    with closing(postgres.connect()) as connection:
        connection.autocommit = True
        connection.execute(f"CREATE DATABASE page_{name}")
    return {"PGHOST": str(postgres.directory), "PGUSER": "test", "PGDATABASE": f"page_{name}".lower()}


def untracked_files(clone: Path) -> set[str]:
    """Return the files that no .gitignore covers."""
    for name in (".gitignore", "examples/.gitignore"):
        (clone / name).write_bytes((ROOT / name).read_bytes())
    subprocess.run(["git", "init", "--quiet"], cwd=clone, check=True)
    listed = subprocess.check_output(["git", "ls-files", "--others", "--exclude-standard"], cwd=clone)
    return set(listed.decode().splitlines())
