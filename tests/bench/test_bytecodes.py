"""The path of a request stays short."""

import json
import sys
from pathlib import Path

import pytest

from bench.bytecodes import count_requests, main
from quorumlog_server.compiled import missing_modules

RECORDED = {"put": 20_180, "get": 5_265}
"""What `python -m bench.bytecodes` prints. Lower a figure after a cut. Raise it only for a good reason."""
RECORDED_PYTHON = (3, 14)


@pytest.mark.skipif(
    sys.version_info[:2] != RECORDED_PYTHON or bool(missing_modules()),
    reason="the counts are recorded for Python 3.14 with the compiled modules",
)
def test_no_request_has_grown_by_a_tenth(tmp_path: Path) -> None:
    for name, counts in count_requests(tmp_path).items():
        assert counts.total() > RECORDED[name] / 4, f"record the new count of a {name}, or repair the tool"
        assert counts.total() < RECORDED[name] * 1.1, "see `python -m bench.bytecodes --by function`"


@pytest.mark.slow
@pytest.mark.skipif(bool(missing_modules()), reason="it needs the compiled modules")
def test_it_counts_what_a_compiled_module_saves(tmp_path: Path) -> None:
    report = tmp_path / "report.json"
    assert main(["--without=raft._frames", f"--directory={tmp_path}", f"--json={report}"]) == 0
    without = json.loads(report.read_text())["bytecodes"]["put"]
    assert without > 1.1 * count_requests(tmp_path)["put"].total()
