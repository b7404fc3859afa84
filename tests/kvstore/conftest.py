from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore import accelerated, slices
from kvstore.store import Store
from tests.support.kvstore.replicas import LocalServer


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    store = Store(str(tmp_path / "state"))
    yield store
    store.close()


@pytest.fixture
def other(tmp_path: Path) -> Iterator[Store]:
    """A store of another member."""
    store = Store(str(tmp_path / "other"))
    yield store
    store.close()


@pytest.fixture
def server(tmp_path: Path) -> Iterator[LocalServer]:
    server = LocalServer(str(tmp_path / "state"))
    yield server
    server.stop()


@pytest.fixture
def paused_everywhere(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make reads yield at every yield point. Otherwise a fast machine reads thousands of keys before the
    test, which wants to act in the middle, gets to run."""
    monkeypatch.setattr(slices, "QUANTUM_SECONDS", 0.0)


@pytest.fixture(params=["compiled", "python"])
def each_implementation(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "python":
        monkeypatch.setattr(accelerated, "routines", None)
