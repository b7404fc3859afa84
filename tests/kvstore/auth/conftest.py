import pytest

from kvstore.auth import passwords
from tests.support.kvstore.auth import ENABLE, Server


@pytest.fixture(autouse=True)
def cheap_hashes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "COST", 4)


@pytest.fixture
def disabled(tmp_path):
    server = Server(str(tmp_path / "state"))
    yield server
    server.stop()


@pytest.fixture
def server(disabled: Server) -> Server:
    disabled.apply(ENABLE)
    return disabled
