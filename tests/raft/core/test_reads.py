"""Read positions and rounds, compared with a model that remembers each read."""

from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from raft.core.reads import ROUNDS_IN_FLIGHT_MAX, ReadRequests, ReadRounds, Waiter
from tests.raft.core.helpers.node import voters


@given(st.lists(st.tuples(st.sampled_from(["issue", "ask", "confirm", "again"]), st.integers(0, 12))))
def test_requests_keep_their_order(events: list[tuple[str, int]]) -> None:
    requests = ReadRequests()
    served: list[int] = []
    for event, number in events:
        if event == "issue":
            requests.issued += 1
        elif event == "ask":
            requests.asked = requests.issued
        elif event == "again":
            requests.ask_again()
        elif requests.confirm(number):
            served.append(number)
        assert requests.issued >= requests.asked >= requests.confirmed
    assert served == sorted(set(served))


class RoundsModel(RuleBasedStateMachine):
    """Five members. A waiter is served only by a round that began after its question and that a majority
    echoed."""

    def __init__(self) -> None:
        super().__init__()
        self.rounds = ReadRounds()
        self.clock = 0
        self.commit = 0
        self.came: dict[tuple[int, int], int] = {}
        self.began: dict[int, tuple[int, int]] = {0: (0, 0)}
        self.echoed: dict[int, set[int]] = {}
        self.next_position = dict.fromkeys(range(1, 6), 0)

    @rule(node=st.integers(1, 5))
    def question(self, node: int) -> None:
        self.clock += 1
        self.next_position[node] += 1
        position = self.next_position[node]
        self.came[node, position] = self.clock
        self.rounds.add(node, Waiter(position, node))

    @rule()
    def commit_rises(self) -> None:
        self.commit += 1

    @rule()
    def begin(self) -> None:
        self.clock += 1
        if self.rounds.begin(self.commit):
            self.began[self.rounds.current] = (self.clock, self.commit)

    @rule(node=st.integers(1, 5), number=st.integers(0, 9))
    def echo(self, node: int, number: int) -> None:
        if number <= self.rounds.current:
            self.echoed.setdefault(node, set()).add(number)
        self.rounds.acked(node, number)

    @rule()
    def finish(self) -> None:
        for number, index, waiters in self.rounds.finish(voters(1, 2, 3, 4, 5), self.commit):
            assert sum(max(rounds, default=0) >= number for rounds in self.echoed.values()) >= 3
            began, commit = self.began.pop(number)
            assert index == commit
            for node, waiter in waiters:
                assert self.came[node, waiter.position] < began

    @rule()
    def overdue(self) -> None:
        self.rounds.allow_next()

    @invariant()
    def bounded(self) -> None:
        assert len(self.rounds.waiting) <= 5
        assert all(len(each.waiters) <= 5 for each in self.rounds.in_flight)


RoundsModel.TestCase.settings = settings(stateful_step_count=40)
TestRounds = RoundsModel.TestCase


def test_an_older_question_does_not_replace_a_newer_one() -> None:
    rounds = ReadRounds()
    rounds.add(2, Waiter(5, 7))
    rounds.add(2, Waiter(3, 7))
    rounds.begin(0)
    rounds.acked(1, 1)
    rounds.acked(2, 1)
    [confirmed] = rounds.finish(voters(1, 2, 3), 99)
    assert confirmed.waiters == ((2, Waiter(5, 7)),)


def test_rounds_in_flight_are_limited_and_an_echo_confirms_no_later_one() -> None:
    rounds = ReadRounds()
    for number in range(1, ROUNDS_IN_FLIGHT_MAX + 2):
        rounds.add(2, Waiter(1, run_id=number))  # a member that restarts each time
        assert number == 1 or not rounds.begin(10 * number), "the previous round is not overdue yet"
        rounds.allow_next()
        assert rounds.begin(10 * number) is (number <= ROUNDS_IN_FLIGHT_MAX)
    rounds.acked(1, rounds.current)
    rounds.acked(3, 2)
    assert rounds.finish(voters(1, 2, 3), 99) == [
        (1, 10, ((2, Waiter(1, 1)),)),
        (2, 20, ((2, Waiter(1, 2)),)),
    ]
    assert rounds.begin(0)


def test_an_echo_of_a_round_that_never_began_does_not_count() -> None:
    rounds = ReadRounds()
    for node in (1, 2, 3):
        rounds.acked(node, 1_000_000)
    rounds.add(1, Waiter(1, 1))
    assert rounds.begin(4)
    assert not rounds.finish(voters(1, 2, 3), 99)
