"""`quorumlog tx` as an operator uses it, with a fake coordinator."""

import asyncio
import json
import os
import re
import socket
import sys
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from coordinator.api.app import Settings
from coordinator.operations.repairs import REPAIRS
from coordinator.scope import UNBOUND
from coordinator.transaction import Status, Transaction
from quorumlog._protocol.holds import OTHER_STEP
from quorumlog_cli import main as cli
from quorumlog_cli.commands.tx import top
from quorumlog_cli.commands.tx.options import (
    COORDINATOR_VARIABLE,
    TOKEN_VARIABLE,
    coordinator_urls,
)
from quorumlog_cli.console.exits import Exit
from quorumlog_cli.tx.client import CoordinatorClient, RequestError
from quorumlog_cli.tx.rendering import participant_rows
from tests.cli.helpers import Outcome, assert_one_line, ok
from tests.support.coordinator.acks import DEGRADED, MET, UNKNOWN, UNMET
from tests.support.coordinator.fake import (
    FakeCoordinator,
    at,
    call,
    cluster_status,
    explanation,
    participant,
    schedule,
    stuck_saga,
    transaction,
    waiting_saga,
)
from tests.support.coordinator.idle import idle_coordinator, pause, store, submitted
from tests.support.coordinator.serving import ApiServer
from tests.support.endpoints import refusing_endpoint, silent_endpoint, speaking_endpoint
from tests.support.resolver import NAME, NameServer

Run = Callable[..., Outcome]


@pytest.fixture(autouse=True)
def one_attempt_per_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """The fake's failures are permanent. Retries are tested in test_tx_retries.py."""
    monkeypatch.setattr("quorumlog_cli.tx.hedging.BACKOFF_S", ())


@pytest.fixture
def fake() -> Iterator[FakeCoordinator]:
    with FakeCoordinator() as fake:
        yield fake


@pytest.fixture
def lint(run: Run, tmp_path: Path) -> Callable[..., Outcome]:
    """Checks a saga with these steps."""

    def lint(*steps: object, options: tuple[str, ...] = ()) -> Outcome:
        path = tmp_path / "order.json"
        path.write_text(json.dumps({"trans_type": "saga", "steps": steps}))
        return run("lint", str(path), *options)

    return lint


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch, capfdbinary: pytest.CaptureFixture[bytes]) -> Iterator[Run]:
    """Runs `quorumlog tx ...` in this process, in UTC."""
    monkeypatch.delenv(TOKEN_VARIABLE, raising=False)
    # No test may use the default port, where another program may listen.
    monkeypatch.setenv(COORDINATOR_VARIABLE, "nobody was named:")
    monkeypatch.setenv("TZ", "UTC")
    time.tzset()

    def run(*arguments: str, at: FakeCoordinator | str = "") -> Outcome:
        url = at.url if isinstance(at, FakeCoordinator) else at
        try:
            status = cli.main(["tx", *arguments, *(["--coordinator", url] if url else [])])
        except SystemExit as end:
            status = int(end.code or 0)
        out, err = capfdbinary.readouterr()
        return Outcome(status, out, err.decode())

    yield run
    monkeypatch.undo()
    time.tzset()


STORY = """\
order-4711 (saga)

  status     needs attention: 1 of 2 steps done
  attention  02/action: 6 failures in a row, the last one: timeout
  next       retries 02/action in 48 s (at 03:12:48)
  who acts   whoever runs http://127.0.0.1:8082
  to do      Repair http://127.0.0.1:8082. Once it works, a retry skips the backoff.
  begun      03:07:00, 5 min ago
  tags       customer=7

STEP       STATE                ATTEMPTS  URL
01/action  done                 1         http://127.0.0.1:8081/pay
02/action  timeout, 6 in a row  6         http://127.0.0.1:8082/ship

TIME          TOOK   STEP       RESULT      NODE  DETAIL
03:07:00.005  12 ms  01/action  done        n1    HTTP 200
03:07:00.020  3 s    02/action  timeout     n1
-- n2 took over --
03:09:00.000  12 ms  02/action  bad answer  n2    HTTP 503: down for maintenance
03:10:00.000         operator   retry       n3    by night shift
"""


def test_show_tells_the_whole_story(run: Run, fake: FakeCoordinator) -> None:
    fake.add(stuck_saga())
    assert ok(run("show", "order-4711", at=fake)) == STORY
    assert json.loads(ok(run("show", "order-4711", "-o", "json", at=fake))) == stuck_saga()


WAITING = """\
order-4712 (saga)

  status     needs attention: 0 of 1 steps done
  attention  http://127.0.0.1:8082/ship has been failing for 7 minutes: HTTP 404: no such page
  failing    since 03:05:00, 7 min ago
  next       continues when the participant recovers; its circuit breaker allows a probe in 12 s (at 03:12:12)
  who acts   whoever runs http://127.0.0.1:8082
  to do      Repair http://127.0.0.1:8082. Once it works, a retry skips the backoff.
  begun      03:07:00, 5 min ago

STEP       STATE           ATTEMPTS  URL
01/action  not called yet  0         http://127.0.0.1:8082/ship

Nothing has been called yet.
"""


@pytest.mark.parametrize("address", ["grpc://pay:1", "etcd:///pay.rpc", "discovery:///pay"])
def test_the_participant_of_a_grpc_method(address) -> None:
    rows = participant_rows(
        [participant(address), participant(f"{address}/shop.Wallet/Pay")], datetime.now(UTC)
    )
    assert [row[:2] for row in rows] == [(address, ""), (address, "/shop.Wallet/Pay")]


def test_show_says_for_whom_a_transaction_waits(run: Run, fake: FakeCoordinator) -> None:
    waiting = waiting_saga()
    fake.add(waiting)
    assert ok(run("show", "order-4712", at=fake)) == WAITING
    waiting |= {"attention": "", "is_blocked": False}
    shown = ok(run("show", "order-4712", at=fake))
    assert "http://127.0.0.1:8082/ship, which has been failing for 7 min: HTTP 404: no such page\n" in shown
    waiting["waits_for"] = participant("http://127.0.0.1:8082/ship", waiting=40)
    shown = ok(run("show", "order-4712", at=fake))
    assert "http://127.0.0.1:8082/ship, which is busy, with 40 queued\n" in shown
    assert "is busy, with 40 queued; " in ok(run("list", at=fake))


def test_a_node_of_an_old_release_says_so_or_is_passed_over(run: Run, fake: FakeCoordinator) -> None:
    send = ("send", "w", "--event", "ok", "--reason", "why")
    fake.failures["/v1/transactions/w/send"] = 404, {"error": "404: Not Found", "applied": "no"}
    assert_one_line(run(*send, at=fake), 1, "a release without this feature", "upgrade")
    with FakeCoordinator() as upgraded:
        upgraded.add(transaction("w", type="workflow"))
        assert ok(run(*send, at=f"{fake.url},{upgraded.url}")) == "w: sent\n"


def test_done_says_that_a_worker_has_yet_to_complete_the_step(run: Run, fake: FakeCoordinator) -> None:
    fake.add(transaction("w", type="workflow", runs_in={"service": "shop", "process": "7-ab"}))
    assert ok(run("done", "w", "02/action", "--reason", "why", at=fake)) == "w: being completed\n"


PAUSED = {"is_paused": True}


def test_show_lists_locks_and_what_may_be_committed(run: Run, fake: FakeCoordinator) -> None:
    runs_in = {"locks": ["x", "y"], "blocked_by": ["a"], "blocks": ["b"]}
    fake.add(transaction("t", runs_in=runs_in, explanation=explanation(committed="perhaps")))
    shown = ok(run("show", "t", at=fake))
    assert all(part in shown for part in ("wants lock  x, y\n", "blocks      b\n", "committed   perhaps\n"))


def test_a_reason_for_attention_is_shown_in_full(run: Run, fake: FakeCoordinator) -> None:
    reason = "it is long. " * 200 + "Run `quorumlog tx release t`"
    fake.add(transaction("t", attention=reason))
    assert reason in ok(run("show", "t", at=fake)) and reason in ok(run("list", at=fake))


@pytest.mark.slow
def test_list_has_a_line_for_each_and_says_how_to_get_the_next_page(run: Run, fake: FakeCoordinator) -> None:
    fake.add(
        stuck_saga(),
        transaction("b", type="tcc", explanation=explanation(failure="01/confirm: timeout, 2 in a row")),
        transaction(
            "c",
            status="failed",
            finished=at(8),
            rollback_reason="no stock",
            may_be_committed=True,
            explanation=explanation("rolled back"),
        ),
    )
    assert ok(run("list", at=fake)) == (
        "ID          TYPE  STATUS           BEGUN      NEXT\n"
        "order-4711  saga  needs attention  5 min ago  "
        "02/action: 6 failures in a row, the last one: timeout\n"
        "b           tcc   running          5 min ago  01/confirm: timeout, 2 in a row; continues now\n"
        "c           saga  rolled back      5 min ago  "
        "ended 4 min ago: no stock; some work may be committed\n"
    )
    assert ok(run("list", "b", "c", "-o", "simple", at=fake)).count("\n") == 2
    assert ok(run("list", "--attention", "-o", "simple", at=fake)).startswith("order-4711, saga, ")
    assert ok(run("list", "--tag", "nobody", at=fake)) == "No transaction matches.\n"
    assert_one_line(run("list", "b", "d", at=fake), 0, "not found: d")
    fake.next_cursor = "p2"
    assert_one_line(run("list", at=fake), 0, "there are more: continue with --cursor p2")
    run("list", "--cursor", "p2", "--limit", "7", at=fake)
    assert ("GET", "/v1/transactions?limit=7&cursor=p2") in fake.requests


@pytest.mark.parametrize("spelling", ["failed", "rolled back", "rolled-back"])
def test_list_accepts_both_vocabularies(run: Run, fake: FakeCoordinator, spelling: str) -> None:
    over = transaction("a", status="failed", finished=at(8), explanation=explanation("rolled back"))
    fake.add(over, stuck_saga())
    assert [row[:3] for row in cells(ok(run("list", "--status", spelling, at=fake)))] == [
        ["a", "saga", "rolled back"]
    ]


def test_list_sends_its_filters(run: Run, fake: FakeCoordinator) -> None:
    filters = ["--status", "failed", "--type", "saga", "--tag", "a&b=c", "--stuck", "5m", "--attention"]
    run("list", "x/y", *filters, "--since", "2026-12-20", "--until", "2026-12-20T03:00:00+01:00", at=fake)
    assert fake.requests[-1][1] == (
        "/v1/transactions?status=failed&type=saga&tag=a%26b%3Dc&since=1797724800&until=1797732000"
        "&stuck=300s&attention=true&id=x%2Fy&limit=100"
    )


HOSTILE = "\x1b]0;x\x07\x9b31m\u202e\r\n漢"


def test_users_text_is_never_active_in_a_terminal(run: Run, fake: FakeCoordinator) -> None:
    fake.add(
        transaction(
            HOSTILE,
            attention=HOSTILE,
            tags=[HOSTILE],
            rollback_reason=HOSTILE,
            calls=[call("01", "action", HOSTILE, attempts=1, failures=1, next_attempt=at(13))],
        ),
        transaction("plain"),
    )
    for arguments in (["show", HOSTILE], ["list"], ["list", "-o", "simple"], ["list", "-o", "json"]):
        shown = ok(run(*arguments, at=fake))
        assert all(c == "\n" or c.isprintable() for c in shown), ascii(shown)
    first, second = ok(run("list", at=fake)).splitlines()[1:]
    before = first[: first.index("saga")]
    assert len(before) + before.count("漢") == second.index("saga")  # a wide character takes two columns
    assert_one_line(run("show", HOSTILE + "?", at=fake), 1, "there is no transaction")


@pytest.mark.slow
def test_mistakes_are_explained(run: Run, fake: FakeCoordinator) -> None:
    assert_one_line(run("show", "4712", at=fake), 1, "there is no transaction 4712")
    assert_one_line(run("show", "", at=fake), 2, "not a valid transaction id")
    assert_one_line(run("list", "--since", "yesterday", at=fake), 2, "use e.g. 2h (ago)")
    assert_one_line(run("list", "--stuck", "5", at=fake), 2, "has no unit")
    for bad in ("http://a:b", "http://u:p%0A@h", "http://h/path", ",", "ftp://h"):
        assert_one_line(run("list", at=bad), 2)
    with refusing_endpoint() as dead:
        assert_one_line(
            run("list", at=dead), 3, dead, "connection refused", "is a coordinator running there?"
        )
        assert ok(run("list", at=f"{dead},{fake.url}")) == "No transaction matches.\n"
    with silent_endpoint() as silent:
        assert_one_line(run("list", "--timeout", "200ms", at=silent), 3, "no answer within 200 ms")
        assert ok(run("list", "--timeout", "4s", at=f"{silent},{fake.url}")) == "No transaction matches.\n"


async def test_the_wrong_port_is_recognized(run: Run) -> None:
    for words in (
        b"SSH-2.0-x\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\n<ht>",
        b"\0\0\6\4\0\0\0\0\0",
    ):
        async with speaking_endpoint(words) as other:
            outcome = await asyncio.to_thread(run, "list", at=other)
            assert_one_line(outcome, 1, f"the server at {other} is not a coordinator")


def test_the_token_is_sent_and_never_shown(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "token"
    file.write_text("s3cret\n")
    with FakeCoordinator(token="s3cret") as fake:
        assert_one_line(run("list", at=fake), 1, "a token is needed (pass --token-file, or ")
        ok(run("list", "--token-file", str(file), at=fake))
        monkeypatch.setenv(TOKEN_VARIABLE, "s3cret")
        ok(run("list", at=fake))
        file.write_text("s3cret\nsecond")
        outcome = run("list", "--token-file", str(file), at=fake)
        assert_one_line(outcome, 2, "has no valid token")
        assert "s3cret" not in outcome.stderr


def test_the_token_may_be_the_password_of_the_url(run: Run) -> None:
    with FakeCoordinator(token="s3cret/") as fake:
        url = fake.url.replace("//", "//any:s3cret%2F@")
        ok(run("list", at=url))
        for outcome in (
            run("list", at=f"{url}/path"),
            run("top", url, at=url),
            run("show", "--", "-1", at=url),
        ):
            assert_one_line(outcome, outcome.status)
            assert "s3cret" not in outcome.stderr


def test_where_it_asks_unless_told(run: Run, fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(COORDINATOR_VARIABLE, fake.url)
    assert ok(run("list")) == "No transaction matches.\n"
    monkeypatch.setenv("QUORUMLOG_CLUSTER_PORT", "5000")
    args = cli.build_parser().parse_args(["tx", "list"])
    for nothing in ("", "\r"):
        monkeypatch.setenv(COORDINATOR_VARIABLE, nothing)
        assert coordinator_urls(args) == "http://127.0.0.1:5002"


def test_timeline(run: Run, fake: FakeCoordinator) -> None:
    saga = stuck_saga()
    saga["timeline"][0]["started"] = "2026-12-19T23:59:59.000Z"
    saga["timeline"][2]["number"] = 60
    fake.add(saga, transaction("new"))
    assert ok(run("timeline", "order-4711", at=fake)).splitlines()[1:6] == [
        "-- 2026-12-19 --",
        "23:59:59.000  12 ms  01/action  done        n1    HTTP 200",
        "-- 2026-12-20 --",
        "03:07:00.020  3 s    02/action  timeout     n1",
        "-- 57 attempts in between were not kept --",
    ]
    plain = ok(run("timeline", "order-4711", "-o", "simple", at=fake))
    assert "\n03:10:00.000, , operator, retry, n3, by night shift\n" in plain
    assert json.loads(ok(run("timeline", "order-4711", "-o", "json", at=fake))) == saga["timeline"]
    assert ok(run("timeline", "new", at=fake)) == "Nothing has been called yet.\n"


def test_retry_does_what_it_can(run: Run, fake: FakeCoordinator) -> None:
    fake.add(
        transaction("a"), transaction("b", explanation=explanation(next="continues", next_time=at(12, 5)))
    )
    outcome = run("retry", "a", "nobody", "b", at=fake)
    assert_one_line(outcome, 1, "there is no transaction nobody")
    assert outcome.text == "a: continues now\nb: continues in 5 s (at 03:12:05)\n"
    assert [method for method, _ in fake.requests] == ["POST"] * 3


def test_repairs_of_a_step(run: Run, fake: FakeCoordinator) -> None:
    fake.add(transaction("a"))
    why = ("--reason", "has moved")
    assert ok(run("done", "a", "02/action", *why, at=fake)) == "a: continues now\n"
    ok(run("redirect", "a", "02/action", "http://b/do", *why, at=fake))
    done, redirect = [path.partition("?") for _, path in fake.requests]
    assert done == ("/v1/transactions/a/done", "?", "step=02%2Faction&reason=has+moved")
    assert redirect[2] == "step=02%2Faction&reason=has+moved&url=http%3A%2F%2Fb%2Fdo"
    assert run("skip", "a", "02/action", at=fake).status == 2, "without a reason"


@pytest.fixture
def acted(fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch) -> list[tuple]:
    """The actions on three workflows that were no dry runs. The workflow c refuses."""
    actions = []

    def act(_: object, gid: str, how: str, parameters: dict, value: str | None) -> dict:
        if gid == "c":
            raise RequestError("refused: workflow c has no such step", Exit.REFUSED)
        if "dry_run" not in parameters:
            actions.append((gid, how, parameters, value))
        return transaction(gid) | {"effects": ["It goes on."]}

    for gid in "abc":
        fake.add(transaction(gid) | {"type": "workflow"})
    monkeypatch.setattr(CoordinatorClient, "act", act)
    return actions


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    ("words", "parameters", "value"),
    [
        ("send --event ok --data [1.10]", {"event": "ok"}, "[1.10]"),
        ("done 02/action --result 7", {"step": "02/action"}, "7"),
        ("rerun --from 02", {"step": "02"}, None),
        ("accept", {}, None),
        ("release", {}, None),
    ],
)
def test_an_action_by_filter_is_announced_and_leaves_out_those_that_would_refuse(
    run: Run, fake: FakeCoordinator, acted: list, words: str, parameters: dict, value: str | None
) -> None:
    command = (*words.split(), "--status", "submitted", "--reason", "why")
    announced = ok(run(*command, "--dry-run", at=fake))
    assert re.search(r"2 +[ab], [ab] +workflow: It goes on", announced)
    assert re.search(r"1 +c +nothing: it has no such step", announced)
    assert (run(*command, at=fake).status, acted) == (2, [])
    assert run(*command, "--yes", at=fake).status == 0
    assert sorted(acted) == [(gid, command[0], parameters | {"reason": "why"}, value) for gid in "ab"]


def test_a_filter_accepts_no_step_after_a_restore(run: Run, fake: FakeCoordinator, acted: list) -> None:
    fake.add(transaction("a") | {"type": "workflow", "attention": OTHER_STEP, "is_held": True})
    assert run("accept", "--status", "submitted", "--reason", "why", "--yes", at=fake).status == 0
    assert [gid for gid, *_ in acted] == ["b"]
    assert run("accept", "a", "--reason", "why", "--yes", at=fake).status == 0


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize(
    "words",
    [
        "rerun a --from 02",
        "done 02/action",
        "done a 02/action --attention",
        "send a --event ok --data yes",
        "send --event ok",
    ],
)
def test_an_action_that_is_unconfirmed_or_unclear_changes_nothing(
    run: Run, fake: FakeCoordinator, acted: list, words: str
) -> None:
    assert (run(*words.split(), "--reason", "why", at=fake).status, acted) == (2, [])


def test_an_option_may_stand_between_the_id_and_the_step(
    run: Run, fake: FakeCoordinator, acted: list
) -> None:
    ok(run("done", "a", "--reason", "why", "02/action", at=fake))
    assert acted == [("a", "done", {"step": "02/action", "reason": "why"}, None)]


class Terminal:
    """A terminal with a user who has already typed."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, typed: str = "") -> None:
        self._master, slave = os.openpty()
        os.write(self._master, typed.encode())
        self._files = [os.fdopen(os.dup(slave), mode) for mode in ("r", "w", "w")]
        os.close(slave)
        for name, file in zip(("stdin", "stdout", "stderr"), self._files, strict=True):
            monkeypatch.setattr(sys, name, file)

    def shown(self) -> str:
        """Return everything that was printed, and close the terminal."""
        self._files[1].flush()
        os.write(self._files[1].fileno(), b"\0")
        shown = b""
        while not shown.endswith(b"\0"):
            shown += os.read(self._master, 65536)
        for file in self._files:
            file.close()
        os.close(self._master)
        return shown[:-1].decode().replace("\r\n", "\n")


STOP_WARNING = """\
order-4711 will be stopped. No further calls or compensations will run.
These steps stay in effect, and must be cleaned up manually:
  01/action  done                  http://127.0.0.1:8081/pay
  02/action  called, perhaps done  http://127.0.0.1:8082/ship
Continue? [y/N] """


@pytest.mark.parametrize("answer", ["y", "n"])
def test_stop_explains_and_asks(
    run: Run, fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch, answer: str
) -> None:
    fake.add(stuck_saga())
    terminal = Terminal(monkeypatch, f"{answer}\n")
    outcome = run("stop", "order-4711", at=fake)
    shown = terminal.shown()
    assert STOP_WARNING in shown, shown
    is_stopped = fake.transactions["order-4711"]["stopped"]
    if answer == "y":
        assert outcome.status == 0 and is_stopped and "an operator stopped it" in shown
    else:
        assert outcome.status == 130 and not is_stopped and "nothing was changed" in shown


def test_stop_in_a_script(run: Run, fake: FakeCoordinator) -> None:
    fake.add(stuck_saga())
    outcome = run("stop", "order-4711", at=fake)
    assert (outcome.status, outcome.text) == (2, STOP_WARNING.rpartition("Continue?")[0])
    assert (
        outcome.stderr.count("\n") == 1
        and "nothing was changed" in outcome.stderr
        and "--yes" in outcome.stderr
    )
    assert {method for method, _ in fake.requests} == {"GET"}
    fake.requests.clear()
    ok(run("stop", "order-4711", "--yes", at=fake))
    assert fake.requests == [("POST", "/v1/transactions/order-4711/stop")]


UNDELIVERED = explanation(no_rollback="it cannot be rolled back: it must be delivered")
ROLLBACK_WARNING = """\
order-4711 will be rolled back.
These compensations will be called:
  02/compensate  http://127.0.0.1:8082/return
  01/compensate  http://127.0.0.1:8081/refund
"""


def test_rollback_says_what_it_calls(run: Run, fake: FakeCoordinator) -> None:
    fake.add(stuck_saga())
    assert ok(run("rollback", "order-4711", "--dry-run", at=fake)) == ROLLBACK_WARNING
    assert fake.transactions["order-4711"]["status"] == "submitted"
    done = ok(run("rollback", "order-4711", "--yes", "--reason", "no more & ever", at=fake))
    assert done == "order-4711: being rolled back\n"
    assert fake.requests[-1][1] == "/v1/transactions/order-4711/rollback?reason=no+more+%26+ever"
    assert_one_line(run("rollback", "order-4711", "--dry-run", at=fake), 0, "it is being rolled back already")
    fake.add(transaction("m", type="msg", explanation=UNDELIVERED))
    assert_one_line(run("rollback", "m", at=fake), 1, "m: it cannot be rolled back: it must be delivered")


def cells(table: str) -> list[list[str]]:
    """Return the rows below the header."""
    return [re.split(" {2,}", line) for line in table.splitlines()[1:]]


@pytest.fixture
def many(fake: FakeCoordinator) -> FakeCoordinator:
    """Has four sagas and a message that need attention, and two transactions that do not."""
    urgent = [transaction(f"s{number}", attention="02/action") for number in (1, 2, 3, 4)]
    message = transaction("m", type="msg", attention="01/action", explanation=UNDELIVERED)
    fake.add(*urgent, message, transaction("fine"), transaction("over", status="failed", finished=at(8)))
    return fake


def changed(fake: FakeCoordinator) -> list[str]:
    return sorted(path.split("/")[3] for method, path in fake.requests if method == "POST")


@pytest.mark.slow
def test_a_filter_first_shows_how_many_it_concerns(
    run: Run, many: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert cells(ok(run("rollback", "--attention", "--dry-run", at=many))) == [
        ["4", "s1, s2, s3, ...", "saga: rolled back: every step that was called is compensated"],
        ["1", "m", "nothing: it cannot be rolled back: it must be delivered"],
    ]
    found = ok(run("rollback", "--attention", "--dry-run", "-o", "json", at=many)).splitlines()
    assert [json.loads(line)["gid"] for line in found] == ["s1", "s2", "s3", "s4"]
    assert run("rollback", "--attention", at=many).status == 2  # nobody can confirm it
    assert_one_line(run("stop", "--tag", "nothing", "--yes", at=many), 0, "no unfinished transaction matches")
    outcome = run("rollback", "--type", "msg", "--yes", at=many)
    assert cells(outcome.stderr) == [["1", "m", "nothing: it cannot be rolled back: it must be delivered"]]
    assert_one_line(run("stop", at=many), 2, "name transactions, or select them")
    assert_one_line(run("stop", "s1", "--attention", at=many), 2, "ids or filters, not both")
    terminal = Terminal(monkeypatch, "n\n")
    assert run("rollback", "--attention", at=many).status == 130
    assert "s1, s2, s3, ..." in terminal.shown()
    assert changed(many) == []


def test_a_filter_acts_on_the_listed_stages_and_names_all_that_have_moved_on(
    run: Run, many: FakeCoordinator
) -> None:
    gids = ["s1", "s2", "s3", "s4"]
    for gid in gids:
        many.transactions[gid]["stage"] = f"of-{gid}"
        error = {"error": f"transaction {gid} has moved on since you saw it", "applied": "no", "retry": False}
        many.failures[f"/v1/transactions/{gid}/rollback"] = (409, error)
    outcome = run("rollback", "--attention", "--yes", at=many)
    assert outcome.status == 1
    assert outcome.text.endswith("refused: it has moved on since you saw it:\n  s1\n  s2\n  s3\n  s4\n")
    posted = {path for method, path in many.requests if method == "POST"}
    assert posted == {f"/v1/transactions/{gid}/rollback?if_stage=of-{gid}" for gid in gids}


def test_causes_are_listed_with_the_command_that_opens_them(run: Run, many: FakeCoordinator) -> None:
    lines = run("list", "--attention", "--by-cause", at=many).text.splitlines()
    assert lines[0].startswith("1 saga is stuck, for 7 min")
    assert lines[1].startswith("  such as s1: ") and lines[2] == "  quorumlog tx list --cause s1"
    assert_one_line(run("list", "--by-cause", "--tag", "a", at=many), 2, "takes no ids or other filters")


def test_a_cause_selects_no_workflow_that_a_restore_has_held(run: Run, many: FakeCoordinator) -> None:
    for each in many.transactions.values():
        each["is_held"] = each["gid"] != "s1"
    assert run("stop", "--cause", "any", "--id-prefix", "s", "--yes", at=many).status == 0
    assert changed(many) == ["s1"]


def test_a_filter_continues_after_single_failures(run: Run, many: FakeCoordinator) -> None:
    error = {"error": "transaction s2 is finished: succeed", "applied": "no", "retry": False}
    many.failures["/v1/transactions/s2/rollback"] = (409, error)
    outcome = run("rollback", "--attention", "--yes", at=many)
    assert outcome.status == 1
    assert cells(outcome.text) == [
        ["3", "s1, s3, s4", "being rolled back"],
        ["1", "s2", "refused: it is finished: succeed"],
    ]
    assert changed(many) == ["s1", "s2", "s3", "s4"]
    many.requests.clear()
    outcome = run("retry", "--status", "aborting", "--yes", "-o", "json", at=many)
    assert (outcome.status, changed(many)) == (0, ["s1", "s3", "s4"])
    assert [json.loads(line)["status"] for line in outcome.text.splitlines()] == ["aborting"] * 3


def test_after_an_interruption_the_table_has_what_was_done(
    run: Run, many: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    def intervene(_: CoordinatorClient, gid: str, *__: str) -> dict:
        if gid == "s3":
            raise KeyboardInterrupt
        return many.transactions[gid]

    monkeypatch.setattr(CoordinatorClient, "intervene", intervene)
    outcome = run("rollback", "--attention", "--yes", at=many)
    assert (outcome.status, cells(outcome.text)) == (130, [["2", "s1, s2", "being rolled back"]])
    assert "interrupted: 2 more were skipped, except possibly" in outcome.stderr


def test_a_filter_gives_up_if_no_node_can_serve(run: Run, fake: FakeCoordinator) -> None:
    gids = [f"s{number}" for number in range(100)]
    fake.add(*map(transaction, gids))
    error = {"error": "no quorum", "applied": "no", "retry": True}
    fake.failures = {f"/v1/transactions/{gid}/retry": (503, error) for gid in gids[1:]}
    outcome = run("retry", "--status", "submitted", "--yes", at=fake)
    assert outcome.status == 3
    assert "no node is available: 83 more were skipped" in outcome.stderr
    assert len(changed(fake)) < 50


def test_resume(run: Run, fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch) -> None:
    fake.add(transaction("w", type="workflow"))
    assert_one_line(run("resume", at=fake), 2, "--yes")
    resumed = run("resume", "--yes", at=fake)
    assert (resumed.status, resumed.text) == (0, "the coordinator has resumed; unfinished transactions: 12\n")
    assert "tx list --attention" in resumed.stderr and "tx release" not in resumed.stderr
    for typed, is_paused in (("n\n", True), ("yes\n", False)):
        fake.status = cluster_status(is_paused=True)
        terminal = Terminal(monkeypatch, typed)
        run("resume", at=fake)
        assert "everything will be done twice" in terminal.shown()
        assert fake.status["is_paused"] is is_paused


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    ("kind", "status", "can_search", "warns"),
    [
        ("workflow", {}, True, True),
        ("workflow", {"unfinished": 0}, True, False),
        ("saga", {}, True, False),
        ("saga", {}, False, True),
        ("saga", {"unreadable": [{"key": "k", "problem": "damaged"}]}, True, True),
    ],
)
def test_resume_warns_of_workflows_unless_none_can_be_affected(
    run: Run,
    fake: FakeCoordinator,
    monkeypatch: pytest.MonkeyPatch,
    kind: str,
    status: dict[str, object],
    can_search: bool,
    warns: bool,
) -> None:
    fake.add(transaction("t", type=kind))
    fake.status = cluster_status(is_paused=True, **status)
    if not can_search:
        fake.failures["/v1/transactions"] = 400, {"error": "no such type", "applied": "no"}
    resumed = run("resume", "--yes", at=fake)
    assert (resumed.status, "workflow" in resumed.stderr) == (0, warns)
    fake.status = cluster_status(is_paused=True, **status)
    terminal = Terminal(monkeypatch, "yes\n")
    assert run("resume", at=fake).status == 0
    shown = terminal.shown()
    assert "everything will be done twice" in shown
    assert ("workflow" in shown) == warns


def test_export(run: Run, fake: FakeCoordinator) -> None:
    fake.add(stuck_saga(), transaction(HOSTILE), transaction("c", status="failed"))
    exported = ok(run("export", "--status", "submitted", at=fake))
    assert exported.isascii() and exported.replace("\n", "").isprintable()
    assert [json.loads(line)["gid"] for line in exported.splitlines()] == ["order-4711", HOSTILE]
    fake.export_breaks = True
    outcome = run("export", at=fake)
    assert_one_line(outcome, 3, "the export was interrupted")
    assert json.loads(outcome.stdout) == stuck_saga()


def test_top_without_a_terminal_is_one_frame(run: Run, fake: FakeCoordinator) -> None:
    fake.add(stuck_saga(), transaction("slow"), transaction("b", created=at(11, 30), finished=at(11, 31)))
    fake.status = cluster_status(is_paused=True, executor=None, executors=[])
    shown = ok(run("top", at=fake))
    assert shown.startswith(f"03:12:00  node n1 at {fake.url.removeprefix('http://')}, executors: nobody\n")
    for part in (
        "12 unfinished, 1 of them in need of attention\n",
        "0.0 new per second (of the last 1: ",
        "!! the coordinator is paused",
        "\nUNFINISHED AFTER 10 S, the oldest first\n",
        "\nhttp://127.0.0.1:8082  /ship  0 of 1   40       "
        "has been failing for 7 min: HTTP 404: no such page; next probe in ",
        "\nhttp://127.0.0.1:8081         3 of 64           works\n",
    ):
        assert part in shown, shown
    assert shown.count("order-4711") == 1
    assert json.loads(ok(run("top", "-o", "json", at=fake)))["status"] == fake.status


def test_top_refreshes_until_it_is_interrupted(
    run: Run, fake: FakeCoordinator, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses = []

    def sleep(pause_s: float) -> None:
        pauses.append(pause_s)
        fake.failures["/v1/status"] = (503, {"error": "no quorum", "applied": "no", "retry": True})
        if len(pauses) == 2:
            raise KeyboardInterrupt

    monkeypatch.setattr(top.time, "sleep", sleep)
    terminal = Terminal(monkeypatch)
    assert run("top", "--interval", "3s", at=fake).status == 0
    shown = terminal.shown()
    assert pauses == [3.0, 3.0]
    assert shown.startswith("\x1b[?1049h") and shown.endswith("\x1b[?1049l")
    assert shown.count("12 unfinished") == 2 and "no quorum (showing the last known state)" in shown


UNSURE = (503, {"error": "timed out", "applied": "unknown", "retry": True})


@pytest.mark.parametrize(
    ("path", "change"),
    [
        ("/v1/transactions/a/rerun", lambda client: client.act("a", "rerun", {"step": "01"})),
        ("/v1/schedules/a/remove", lambda client: client.change_schedule("a", "remove")),
        ("/v1/schedules/a/pause", lambda client: client.change_schedule("a", "pause")),
        ("/v1/schedules/a/resume", lambda client: client.change_schedule("a", "resume")),
        ("/v1/transactions/a/redirect", lambda client: client.act("a", "redirect", {"step": "01"})),
    ],
)
def test_a_change_that_is_unsafe_to_repeat_is_sent_once(fake: FakeCoordinator, path: str, change) -> None:
    with FakeCoordinator() as first, pytest.raises(RequestError, match=r"outcome unknown.*before you retry"):
        first.failures[path] = UNSURE
        change(CoordinatorClient(f"{first.url},{fake.url}", token="", timeout_s=60))
    assert [method for method, _ in first.requests + fake.requests].count("POST") == 1


def test_a_message_is_repeated_with_the_same_id(fake: FakeCoordinator) -> None:
    with FakeCoordinator() as first:
        first.failures["/v1/transactions/a/send"] = UNSURE
        fake.failures["/v1/transactions/a/send"] = (200, {"gid": "a"})
        CoordinatorClient(f"{first.url},{fake.url}", token="", timeout_s=60).act(
            "a", "send", {"message": "m"}
        )
    assert first.requests[-1] == fake.requests[-1] and "message_id=" in fake.requests[-1][1]


@pytest.mark.parametrize(("change", "status"), [("retry", Exit.OK), ("rollback", Exit.UNKNOWN)])
def test_a_refused_repeat_does_not_say_that_nothing_was_changed(
    run: Run, fake: FakeCoordinator, change: str, status: Exit
) -> None:
    fake.add(transaction("a", status="succeed", finished=at(0)))
    path = f"/v1/transactions/a/{change}"
    with FakeCoordinator() as first:
        first.failures[path] = UNSURE
        fake.failures[path] = (409, {"error": "it is finished", "applied": "no", "retry": False})
        assert run(change, "a", "--yes", at=f"{first.url},{fake.url}").status == status


def test_a_change_goes_to_a_node_that_is_ready(run: Run, fake: FakeCoordinator, monkeypatch) -> None:
    monkeypatch.setattr("quorumlog_cli.tx.client.HEDGE_READ_AFTER_S", 0.01)
    fake.add(transaction("a"))
    with silent_endpoint() as hung, FakeCoordinator() as cut_off:
        cut_off.failures["/v1/ready"] = (503, {"error": "no majority", "applied": "no", "retry": True})
        ok(run("retry", "a", "--timeout", "600", at=f"{hung},{cut_off.url},{fake.url}"))
    assert "POST" not in dict(cut_off.requests)


def test_one_name_may_stand_for_several_nodes(run: Run, fake: FakeCoordinator, monkeypatch) -> None:
    monkeypatch.setattr("quorumlog_cli.tx.client.HEDGE_READ_AFTER_S", 0.01)
    NameServer(monkeypatch, "127.0.0.2", "127.0.0.1")
    port = int(fake.url.rpartition(":")[2])
    with socket.create_server(("127.0.0.2", port)):  # which never answers
        ok(run("list", at=f"{NAME}:{port}"))


@pytest.mark.parametrize(
    ("status", "applied", "retry", "exit_status"),
    [(409, "no", False, 1), (503, "no", True, 3), (503, "unknown", True, 4), (500, "yes", False, 6)],
)
def test_exit_statuses(
    run: Run, fake: FakeCoordinator, status: int, applied: str, retry: bool, exit_status: int
) -> None:
    fake.failures["/v1/resume"] = (status, {"error": "some reason", "applied": applied, "retry": retry})
    assert_one_line(run("resume", "--yes", at=fake), exit_status, "some reason")


def test_another_node_is_asked_if_one_cannot_serve(run: Run, fake: FakeCoordinator) -> None:
    with FakeCoordinator() as cut_off:
        cut_off.failures["/v1/resume"] = (503, {"error": "no quorum", "applied": "no", "retry": True})
        assert "has resumed" in run("resume", "--yes", at=f"{cut_off.url},{fake.url}").text


@pytest.mark.sampled(cases=4)
@pytest.mark.parametrize(
    "command",
    ["list", "show", "timeline", "retry", "rollback", "stop", *REPAIRS, "resume", "export", "top", ""],
)
def test_help(run: Run, command: str) -> None:
    shown = ok(run(*filter(None, [command, "--help"])))
    assert "example" in shown
    assert max(map(len, shown.splitlines())) <= 110


@pytest.mark.slow
async def test_the_real_api_answers_what_is_expected_here(run: Run) -> None:
    """The tests above use a fake. This one compares its answers with the real API."""
    now_ms = time.time_ns() // 1_000_000
    step = {"compensate": "http://a.example/undo", "action": "http://a.example/do"}
    saga = submitted({"gid": "a/b", "trans_type": "saga", "steps": [step]}, now_ms - 60_000)
    settings = Settings(check_url=lambda url: None)
    async with idle_coordinator(now_ms) as coordinator, ApiServer(coordinator, settings) as server:
        await store(coordinator, saga)
        for arguments, part in (
            (["list", "--status", "submitted", "--stuck", "1s", "--since", "1d"], "a/b"),
            (["show", "a/b"], "01/action  not called yet  0         http://a.example/do"),
            (["timeline", "a/b"], ""),
            (["retry", "a/b"], "a/b: calls 01/action"),
            (["rollback", "--status", "submitted", "--dry-run"], "a/b will be rolled back"),
            (["rollback", "a/b", "--yes"], "a/b: being rolled back"),
            (["top"], "executors: n2"),
            (["export", "a/b"], '"gid":"a/b"'),
            (["stop", "a/b", "--yes"], "a/b: stopped"),
        ):
            assert part in ok(await asyncio.to_thread(run, *arguments, at=str(server.make_url("/"))))
        await pause(coordinator)
        outcome = await asyncio.to_thread(run, "resume", "--yes", at=str(server.make_url("/")))
        assert "the coordinator has resumed" in outcome.text
        outcome = await asyncio.to_thread(run, "show", "nobody", at=str(server.make_url("/")))
        assert_one_line(outcome, 1, "there is no transaction nobody")


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize(
    ("ack", "status", "said"),
    [
        (MET, 0, ""),
        (DEGRADED, 0, "done, but the ack policy was not met: 1 of 2 replicas, the ack policy is degraded"),
        (UNMET, 7, "done, but the ack policy was not met: 1 of 2 replicas, the ack policy is sync"),
        (UNKNOWN, 7, "done, but it is unknown whether the ack policy was met"),
    ],
)
async def test_an_action_reports_the_ack_policy_as_a_put_does(run: Run, ack, status: int, said: str) -> None:
    async with idle_coordinator() as coordinator:
        coordinator.ack_barrier = lambda: asyncio.sleep(0, ack)
        await coordinator.submit(Transaction("g", "saga", Status.SUBMITTED, 0, 0), UNBOUND)
        async with ApiServer(coordinator, Settings(check_url=lambda url: None)) as server:
            outcome = await asyncio.to_thread(run, "stop", "g", "--yes", at=str(server.make_url("/")))
    assert (outcome.status, outcome.stderr) == (status, said and f"quorumlog tx stop: {said}\n")


# --- lint ---------------------------------------------------------------------------------------------------

TAKE = {"action": "http://a.example/take", "compensate": "http://a.example/put_back"}
MAIL = "http://a.example/mail"


def test_lint_is_silent_if_everything_can_be_compensated(lint) -> None:
    for steps in ([TAKE, {"action": MAIL}], [{"check": MAIL}, TAKE], [TAKE, TAKE, {"then": MAIL}]):
        assert lint(*steps) == Outcome(0, b"", "")


def test_lint_finds_what_would_stay_done_and_what_the_coordinator_would_refuse(lint) -> None:
    found = lint({"action": MAIL}, TAKE)
    said = "order.json: steps[0].action has no compensate, and would stay done if steps[1] refused"
    assert (found.status, said in found.text) == (1, True)
    found = lint({"acton": MAIL}, options=("-o", "json"))
    [[problem]] = json.loads(found.text).values()
    assert (found.status, "acton is not one of" in problem) == (1, True)


def test_schedules(run: Run, fake: FakeCoordinator) -> None:
    assert ok(run("schedules", at=fake)) == "There are no schedules.\n"
    fake.schedules = {"nightly": schedule("nightly"), "\x1b[31m": schedule("\x1b[31m")}
    listed = ok(run("schedules", at=fake)).splitlines()
    assert listed[1].split("  ")[0] == "nightly" and listed[1].endswith("in 18 min (at 03:30:00)")
    assert "\x1b" not in listed[2]
    assert "paused by ada" in ok(run("schedules", "pause", "nightly", at=fake))
    assert "nightly" not in ok(run("schedules", "remove", "nightly", at=fake))
    assert_one_line(run("schedules", "pause", at=fake), 2, "name the schedule to pause")
