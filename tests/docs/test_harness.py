"""The harness notices what a user would notice. None of these tests needs a cluster."""

from pathlib import Path

import pytest

from tests.docs.output import is_as_shown
from tests.docs.pages import Command, File, Page, Program
from tests.docs.reader import reading
from tests.docs.shell import Result


@pytest.mark.slow
def test_a_package_is_missing_until_the_page_installs_it(tmp_path: Path) -> None:
    shop = Command("python examples/outbox/shop.py &")
    with reading(tmp_path) as reader:
        with pytest.raises(AssertionError, match=r"is outside \.venv"):
            reader.follow([Command("pip install flask")])
        reader.follow([Command("source .venv/bin/activate"), Command("python -c 'import orjson'")])
        with pytest.raises(AssertionError, match="No module named 'pytest'"):
            reader.follow([Program("import pytest")])
        with pytest.raises(AssertionError, match="No module named 'confluent_kafka'"):
            reader.follow([Program("import confluent_kafka")])
        reader.follow([Command("pip install './packages/client[kafka]'"), Program("import confluent_kafka")])
        with pytest.raises(AssertionError, match="No module named 'flask'"):
            reader.follow([shop])


def test_the_steps_of_a_page() -> None:
    blocks = [
        ("console", "$ echo 'a\nb' \\\n  c  # it's a comment\na\n$ true\n"),
        ("sh", "reboot\n"),
        ("python", "# a.py\nx = 1\n"),
        ("python", "import os\ndef f(): return os.sep\n"),
        ("python", "import os\ndef f(): return undefined\n"),
        ("python", "import asyncio\nawait asyncio.sleep(1)\n"),
    ]
    page = Page("a.md", "".join(f"```{language}\n{text}```\n" for language, text in blocks))
    assert list(page.steps()) == [
        Command("echo 'a\nb' \\\n  c  # it's a comment", "a\n"),
        Command("true"),
        File("a.py", blocks[2][1]),
        Program(blocks[3][1]),
    ]


@pytest.mark.parametrize(
    ("line", "shown", "status", "printed", "is_right"),
    [
        ("a", "", 0, "anything\n", True),
        ("a", "", 1, "", False),
        ("a", "OK\n", 0, "OK\n", True),
        ("a", "OK\n", 1, "OK\n", False),
        ("a", "OK\n", 0, "OK\nwarning\n", False),
        ("a", "30 points\n", 0, "60 points\n", False),
        ("a", "a\n...\nd (...)\n", 0, "a\nb\nc\nd (e)\n", True),
        ("a", "saved ...\n", 0, "saved 3\nmore\n", True),
        ("a", "a\n...\nd\n", 0, "d\na\n", False),
        ("a", "n2 took 1.5 s\n", 0, "n3  took 900 ms\n", True),
        ("a", "quorumlog put: no\n", 3, "quorumlog put: no\n", True),
        ("a", "quorumlog put: no\n[exit status 3]\n", 4, "quorumlog put: no\n", False),
        ("quorumlog bench", "put 1,200\n", 0, "put 900\n", True),
        ("quorumlog bench", "put 1,200\n", 0, "get 900\n", False),
    ],
)
def test_comparing_output(line: str, shown: str, status: int, printed: str, is_right: bool) -> None:
    assert is_as_shown(Command(line, shown), Result(status, printed)) is is_right
