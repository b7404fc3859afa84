"""The core is safe in every model, and every model finds its planted bugs."""

import json
import random
import re
import shlex
from dataclasses import replace
from pathlib import Path

import pytest

from raft.testing.checkers.invariants import Violation
from raft.testing.planted_bug import NO_BUG
from tests.explorer.__main__ import main, parse_arguments, widened
from tests.explorer.member import Member
from tests.explorer.models import MODELS
from tests.explorer.objects import fingerprint
from tests.explorer.planted_bugs import BUGS
from tests.explorer.planted_offer_bugs import OFFER_BUGS
from tests.explorer.search import explore, replay
from tests.explorer.states import Delay, Event, StateSpace
from tests.explorer.walks.trace import parse_setup
from tests.explorer.walks.trace import replay as replay_walk

TRACES = sorted((Path(__file__).parent / "traces").glob("*.txt"))
SHORT_RUN_STATES = 2_000


def assert_safe(result):
    assert result.violation is None, "\n".join(["", *result.trace])


@pytest.mark.sampled(cases=8)
@pytest.mark.parametrize("name", MODELS)
def test_a_short_run_is_safe(name):
    assert_safe(explore(StateSpace(MODELS[name], NO_BUG), SHORT_RUN_STATES))


@pytest.mark.sampled(cases=5)
@pytest.mark.parametrize("bug", sorted(OFFER_BUGS.keys() - {"offers-before-acknowledgement"}))
def test_a_short_run_finds_a_missing_guard_of_follower_commit(bug):
    """The follower's own guards make up for the one that is left out here, so only a walk's rules find it."""
    [model] = [model for model in MODELS.values() if bug in model.finds]
    assert isinstance(explore(StateSpace(model, BUGS[bug]), SHORT_RUN_STATES).violation, Violation)


@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
def test_every_state_is_safe(name):
    result = explore(StateSpace(MODELS[name], NO_BUG))
    assert_safe(result)
    assert result.is_exhausted


@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
def test_the_model_finds_its_planted_bugs(name):
    model = MODELS[name]
    assert model.finds
    for bug in model.finds:
        result = explore(StateSpace(model, BUGS[bug]))
        assert isinstance(result.violation, Violation), bug
        with pytest.raises(Violation, match=result.violation.invariant):
            replay(StateSpace(model, BUGS[bug]), result.trace)


def check_trace(text):
    """The core survives the trace. The planted bug that it names does not, so it has not gone stale."""
    options = parse_arguments(shlex.split(re.search(r"^# arguments: (.+)$", text, re.MULTILINE)[1]))
    trace = [line for line in text.splitlines() if not line.startswith("#")]
    if options.walks:
        assert replay_walk(parse_setup(text), NO_BUG, trace) is None
        assert not options.plant or replay_walk(parse_setup(text), BUGS[options.plant], trace)
        return
    model = widened(MODELS[options.models[0]], options)
    replay(StateSpace(model, NO_BUG), trace)
    if options.plant:
        with pytest.raises(Violation):
            replay(StateSpace(model, BUGS[options.plant]), trace)


@pytest.mark.parametrize("path", TRACES, ids=lambda path: path.stem)
def test_saved_trace(path):
    check_trace(path.read_text())


def test_a_violation_is_printed_as_a_trace_that_can_be_saved(capsys):
    assert main(["figure-8", "--allow", "1 read", "--plant", "stale-read"]) == 1
    summary, trace = capsys.readouterr().out.split("\n", 1)
    # The shortest: a campaign, a vote and a commit of two messages each, and the read.
    assert summary.endswith("VIOLATION after 6 steps")
    check_trace(trace)


@pytest.mark.slow
def test_a_failed_walk_is_printed_with_its_command_and_a_trace_that_can_be_saved(capsys):
    assert main(["--walks", "0:500", "--plant", "read-joins-running-round"]) == 1
    output = capsys.readouterr().out
    summary, trace = output.split("\n", 1)
    assert len(trace.splitlines()) < 60
    check_trace(trace)
    assert main(shlex.split(summary.partition("python -m tests.explorer ")[2])) == 1
    assert capsys.readouterr().out == output


@pytest.mark.parametrize(
    "arguments", ["--walks 5:5", "--walks x", "--walks 1 reads", "--walks 1 --steps 0", "--steps 9"]
)
def test_wrong_arguments_for_walks_are_no_violation(arguments):
    with pytest.raises(SystemExit, match="2"):
        main(arguments.split())


def test_the_report_tells_a_stopped_search_from_an_exhausted_one(capsys):
    assert main(["reads", "--states", "100"]) == 0
    assert re.search(r"stopped at depth \d$", capsys.readouterr().out)
    assert main(["reads", "--states", "100", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["is_exhausted"] is False
    tiny = replace(MODELS["reads"], budgets={"1 write": 1}, delays=0)
    assert explore(StateSpace(tiny, NO_BUG)).verdict == "exhausted"


@pytest.mark.parametrize("event", ["restart", "0 restart", "9 restart", "1 fly", "1 transfer", "1 lose x"])
def test_a_wrong_event_is_no_violation(event):
    with pytest.raises(SystemExit, match="2"):
        main(["reads", "--allow", event])


class Shadowed(StateSpace):
    """Also gives each input to members that are never copied or shared."""

    def initial(self):
        self.shadows = {node_id: Member(node_id, self._model, NO_BUG) for node_id in self._model.members}
        return super().initial()

    def take(self, state, step):
        after = super().take(state, step)
        if isinstance(step, Event) and after != state:
            self.shadows[step.node_id].handle(step.what)
        elif not isinstance(step, Event | Delay):
            self.shadows[step.packet.value.to].receive(step.packet.value)
        return after


@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
def test_stored_reactions_are_those_of_a_running_member(name):
    """This fails if copies share something mutable, or if an ignored attribute affects what a member does."""
    space, choices = Shadowed(MODELS[name], NO_BUG), random.Random(name)
    for _ in range(5):
        state = space.initial()
        for _ in range(60):
            if steps := list(space.steps(state)):
                state = space.take(state, choices.choice(steps))
        for stored in state.members:
            shadow = space.shadows[stored.member.node_id]
            assert fingerprint(stored.member, space.ignored) == fingerprint(shadow, space.ignored)
