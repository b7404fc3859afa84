from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.browser import browser
from tests.support.cluster.script import Script
from tests.support.ports import port_block

__all__ = ["browser"]


@pytest.fixture
def script(tmp_path: Path) -> Iterator[Script]:
    made = Script(tmp_path / "cluster", port_block())
    yield made
    if (made.directory / "cluster").exists():
        made.ok("wipe")
