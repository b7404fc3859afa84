"""Every shipped configuration compacts its history, and keeps the hour that the manual promises for undo."""

import re

import pytest

from tests.support import ROOT


@pytest.mark.parametrize(
    "path",
    [
        "deploy/kubernetes.yaml",
        "deploy/compose.yaml",
        "deploy/quorumlog.toml",
        "quorumlog_cli/hosts/contents.py",
    ],
)
def test_an_hour_of_history_is_kept(path):
    found = re.findall(r'(?im)^[^#\n]*auto.compaction.retention[ =:"]+(\w+)', (ROOT / path).read_text())
    assert found == ["1h"]
