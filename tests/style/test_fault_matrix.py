"""tests/lab/README.md explains every row that the lab runs."""

import re

from tests.lab.network_rows import NETWORK_ROWS
from tests.lab.process_rows import PROCESS_ROWS
from tests.support import ROOT


def test_every_row_of_the_lab_is_explained() -> None:
    explained = re.findall(r"^\| (\w+) \|", (ROOT / "tests/lab/README.md").read_text("utf-8"), re.MULTILINE)
    assert {row.number.rstrip("abc") for row in (*NETWORK_ROWS, *PROCESS_ROWS)} <= set(explained)
