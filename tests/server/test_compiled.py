"""A member knows which compiled modules it lacks."""

from __future__ import annotations

import sys

import pytest

import ngrpc
from quorumlog_server.compiled import missing_modules


@pytest.mark.parametrize(
    "name", ["raft._file_writer", "raft._flat", "kvstore._apply", "kvstore._gather", "kvstore._known_keys"]
)
def test_a_module_that_was_not_compiled(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setitem(sys.modules, name, None)
    assert missing_modules.__wrapped__()[name] == "it was not compiled"


def test_grpcio_counts_whatever_the_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ngrpc, "WHY_GRPCIO", "libnghttp2.so.14 is missing")
    assert missing_modules.__wrapped__()["ngrpc._http2"] == "libnghttp2.so.14 is missing"
