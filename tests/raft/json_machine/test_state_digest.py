"""The digest keeps its released formula, is computed in small steps, and reads do not affect it."""

import json
from collections import Counter, OrderedDict, defaultdict, deque
from datetime import timedelta
from hashlib import sha256
from pathlib import Path

import pytest

from raft import Command, JsonMachine
from raft.json_machine import digest


def apply(machine: JsonMachine, *command: object) -> object:
    index = machine.applied_index + 1
    return machine.apply([Command(index, 1, json.dumps(command).encode())], index)[0]


def cycle() -> list:
    ring: list = [1]
    ring.append({"ring": ring, "again": (ring,)})
    return ring


STATES = {
    "sets": lambda: [{(1, "a"), (10, "b"), 2, "é", b"x", None}, frozenset(range(20_000))],
    "types": lambda: {1: deque([1.5], 3), 2: defaultdict(list, a=[]), 3: Counter("aab"), 4: OrderedDict(b=1)},
    "values": lambda: [(timedelta(1), 1 << 70, float("nan"), True, "\ud83d\ude00", "it's")],
    "huge": lambda: [10**5000],
    "cycle": cycle,
    "large": lambda: {f"u{i}": {"roles": {"a", "b"}, "n": i} for i in range(1000)},
}
RELEASED = {
    "sets": "f1a9b5912e3ab4e6",
    "types": "80542d692ccd91a8",
    "values": "7c16adb83d49bfaa",
    "huge": "bcb9e1915d9a59bd",
    "cycle": "b0c6d7b0d01e4ca8",
    "large": "b1a4f1624ee5a5d5",
}
"""The beginnings of the digests that other members compute, which must not change."""


@pytest.mark.parametrize("name", STATES)
def test_the_digest_is_the_released_one(name: str) -> None:
    assert JsonMachine(apply, STATES[name]()).digest()[:16] == RELEASED[name]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    "state",
    [
        {"users": {f"u{i}": {"n": i, "tags": ["é", None]} for i in range(9000)}, "last": 1.5},
        [[list(range(9000))] * 3, [], {}, "x"],
        {"text": 'é"\n' * 200_000},
    ],
    ids=["dicts", "lists", "string"],
)
def test_plain_data_is_hashed_as_json_in_small_pieces(state: object, monkeypatch: pytest.MonkeyPatch) -> None:
    text, sizes, dump = json.dumps(state, separators=(",", ":")), [], digest.dump
    monkeypatch.setattr(digest, "dump", lambda value: sizes.append(len(piece := dump(value))) or piece)
    assert JsonMachine(apply, state).digest() == sha256(text.encode()).hexdigest()
    assert max(sizes) < len(text) / 2


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    "state", [[set(range(20_000))], {i: {i} for i in range(20_000)}], ids=["set", "dict"]
)
def test_a_large_state_is_hashed_in_many_steps_and_only_once(state: object) -> None:
    machine = JsonMachine(lambda *_: None, state)
    assert len(list(machine._replica.digest_steps())) > 50
    machine.apply([], 1)
    assert not list(machine._replica.digest_steps())
    apply(machine, "anything")
    assert list(machine._replica.digest_steps())


def score(games: dict, command: list) -> list:
    game, player = command
    games.setdefault(game, defaultdict(int))[player] += 1
    return list(games[game])


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("game", ["initial", "made by apply"])
@pytest.mark.parametrize("other_games", [0, 5000])
def test_a_lookup_does_not_change_the_state(tmp_path: Path, game: str, other_games: int) -> None:
    initial = {"initial": defaultdict(int)} | {str(i): {} for i in range(other_games)}
    read, unread, restarted = (JsonMachine(score, initial) for _ in range(3))
    read.use_directory(str(tmp_path))
    for machine in (read, unread):
        apply(machine, game, "ann")
    assert read.state[game]["bob"] == 0
    assert read.digest() == unread.digest()
    read.flush()
    restarted.use_directory(str(tmp_path))
    assert restarted.state[game] == read.state[game] == {"ann": 1}
    for machine in (read, restarted):
        assert machine.state[game]["bob"] == 0
        assert apply(machine, game, "cy") == ["ann", "cy"]


def test_apply_may_read_through_the_machine() -> None:
    def count(state: list, command: list) -> None:
        machine.state[0][command[0]] += 1

    machine = JsonMachine(count, [defaultdict(int)])
    apply(machine, "a")
    apply(machine, "b")
    assert machine.state == [{"a": 1, "b": 1}]
