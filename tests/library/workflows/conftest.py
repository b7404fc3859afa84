from collections.abc import Iterator

import pytest

from quorumlog import Workflows
from quorumlog.values import codec
from tests.library.workflows.diary import Diary
from tests.library.workflows.serving import coordinator_in_thread
from tests.library.workflows.world import SUSPEND_AFTER_S, World


@pytest.fixture(autouse=True)
def no_earlier_warnings() -> None:
    codec._warn_once.cache_clear()


@pytest.fixture
def world() -> World:
    return World()


@pytest.fixture
def diary() -> Diary:
    return Diary()


@pytest.fixture
def early_suspension(monkeypatch) -> None:
    """Even virtual time takes CPU time, for heartbeats."""
    monkeypatch.setitem(Workflows.__init__.__kwdefaults__, "suspend_after_s", SUSPEND_AFTER_S)


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    """That of a real coordinator, which the tests of a module share."""
    with coordinator_in_thread() as url:
        yield url
