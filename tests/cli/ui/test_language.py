"""The page has a Chinese word for each word that the server may send."""

import re

from coordinator.transaction import Result
from quorumlog_cli.demo.record import OUTCOMES
from tests.support import ROOT


def test_every_outcome_of_the_load_and_of_a_step_is_translated() -> None:
    source = (ROOT / "quorumlog_cli/ui/static/language.js").read_text(encoding="utf-8")
    translated = re.findall(r'(\w[\w -]*)"?: "[\u4e00-\u9fff]', source)
    assert not {*OUTCOMES, *Result}.difference(translated)
