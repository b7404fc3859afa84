"""A reader who searches the core for "Figure 2" finds every rule of the Raft paper's Figure 2."""

import re

from tests.support import ROOT

RULE_COUNTS = {
    "RequestVote": 2,
    "AppendEntries": 5,
    "All Servers": 2,
    "Followers": 2,
    "Candidates": 4,
    "Leaders": 4,
}


def test_each_rule_is_cited_in_the_code_of_the_core():
    cited = set()
    for name in ("raft.py", "leader.py", "raw_node.py"):
        code = (
            (ROOT / "raft/core" / name).read_text("utf-8").split('"""', 2)[2]
        )  # without the module's docstring
        cited |= set(re.findall(r"Figure 2, ([A-Z][A-Za-z ]+) (\d)", code))
    assert cited == {(box, str(n + 1)) for box, count in RULE_COUNTS.items() for n in range(count)}
