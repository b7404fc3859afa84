"""A member knows which compiled modules it lacks."""

from __future__ import annotations

import json
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

import ngrpc
from quorumlog_server.compiled import missing_modules


@pytest.mark.parametrize(
    ("module", "reason"), [("None", "it was not compiled"), ("SimpleNamespace(VERSION=0)", "it is stale")]
)
def test_a_member_reports_every_module_that_it_does_not_use(module: str, reason: str) -> None:
    settings = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())
    names = [each["name"] for each in settings["tool"]["setuptools"]["ext-modules"]]
    script = f"""
import json, sys
from types import SimpleNamespace
sys.modules.update(dict.fromkeys({names}, {module}))
from quorumlog_server.member.ports import missing_modules
print(json.dumps(missing_modules()))
"""
    reported = json.loads(subprocess.check_output([sys.executable, "-c", script]))
    assert {name: text[: len(reason)] for name, text in reported.items()} == dict.fromkeys(names, reason)


def test_grpcio_counts_whatever_the_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ngrpc, "WHY_GRPCIO", "libnghttp2.so.14 is missing")
    assert missing_modules()["ngrpc._http2"] == "libnghttp2.so.14 is missing"
