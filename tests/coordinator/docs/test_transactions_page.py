"""The limits in docs/transactions.md are those of the code. tests/docs runs the page's commands."""

from __future__ import annotations

import re

from coordinator.api.bodies import REQUEST_BYTES_MAX, STEPS_MAX, TAG_CHARACTERS_MAX, TAGS_MAX
from coordinator.coordinator import UNFINISHED_MAX
from coordinator.participants.client import ANSWER_BYTES_MAX
from coordinator.payloads import RESULTS_BYTES_MAX
from coordinator.storage.records import ATTEMPTS_KEPT_FIRST, ATTEMPTS_KEPT_LAST
from coordinator.storage.topics import URLS_MAX
from tests.style.rules import ROOT

PAGE = (ROOT / "docs" / "transactions.md").read_text()


def test_the_page_names_the_limits() -> None:
    table = PAGE.split("## Limits\n", 1)[1]
    limits = dict(re.findall(r"^\| (.+?) \| (.+?) \|$", table, re.M))
    assert limits == {
        "unfinished transactions": f"{UNFINISHED_MAX:,}; more are refused (429)",
        "steps of one transaction": f"{STEPS_MAX:,}",
        "its request, payloads included": f"{REQUEST_BYTES_MAX >> 20} MiB",
        "an answer of a participant": (
            f"{ANSWER_BYTES_MAX >> 10} KiB; of a larger one, only the status counts"
        ),
        "results of earlier steps in one payload": f"{RESULTS_BYTES_MAX >> 20} MiB",
        "tags": f"{TAGS_MAX}, of {TAG_CHARACTERS_MAX} characters",
        "URLs of a topic": f"{URLS_MAX}",
        "attempts in a timeline": f"the first {ATTEMPTS_KEPT_FIRST} and the last {ATTEMPTS_KEPT_LAST}",
    }
