"""The replay of a walk's trace, and its minimisation.

A trace has one event or delivery in each line. A message that no line names is lost, and one that two lines
name is duplicated. So whatever lines are left out, the rest is a possible run.
"""

import json
import re
from collections.abc import Sequence
from dataclasses import asdict

from raft.testing.planted_bug import PlantedBug
from tests.explorer.member import Setup
from tests.explorer.states import parse_events
from tests.explorer.walks.cluster import Cluster, Envelope
from tests.explorer.walks.liveness import check_liveness
from tests.explorer.walks.walk import HEAL, Failure


def replay(setup: Setup, bug: PlantedBug, trace: Sequence[str]) -> Failure | None:
    """Take the steps of `trace`. If a line names a message that was not sent, take the newest one of its
    type on that link, or else skip the line. The failure has the steps that were really taken."""
    cluster, taken = Cluster(setup, bug), []
    sent: dict[str, Envelope] = {}
    try:
        for line in trace:
            if line == HEAL:
                taken.append(line)
                check_liveness(cluster)
                continue
            step = (
                sent.get(line) or sent.get(_link_and_type(line)) if line[0] == " " else parse_events(line)[0]
            )
            if step is not None:
                taken.append(str(step))
                for envelope in cluster.take(step):
                    text = str(envelope)
                    sent[text] = sent[_link_and_type(text)] = envelope
    except Exception as violation:
        return Failure(violation, setup, taken)
    return None


def _link_and_type(line: str) -> str:
    return " ".join(line.split()[:2])


def minimise(failure: Failure, bug: PlantedBug) -> Failure:
    """Leave out ever smaller runs of lines, as long as the rest fails in the same way. This is delta
    debugging (Zeller, Hildebrandt 2002)."""
    size = len(failure.trace) // 2
    while size:
        length = end = len(failure.trace)
        while end > 0:
            begin = max(end - size, 0)
            found = replay(failure.setup, bug, failure.trace[:begin] + failure.trace[end:])
            if found is not None and _kind(found) == _kind(failure):
                failure = found
            end = min(begin, len(failure.trace))
        if size > 1 or len(failure.trace) == length:
            size //= 2
    return failure


def _kind(failure: Failure) -> object:
    return getattr(failure.violation, "invariant", type(failure.violation))


def show_setup(setup: Setup) -> str:
    return f"# setup: {json.dumps(asdict(setup))}"


def parse_setup(text: str) -> Setup:
    """Return the setup that a saved trace names."""
    return Setup(**json.loads(re.search(r"^# setup: (.+)$", text, re.MULTILINE)[1]))
