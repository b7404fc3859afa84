"""`quorumlog check-deploy` against a real coordinator, with the workflows that an old `shop.py` has left."""

import io
import json
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import chdir, redirect_stderr, redirect_stdout
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import requests

from coordinator.api.messages import Request
from coordinator.api.routes import Routes
from coordinator.storage.store_kv import StoreKV
from quorumlog_cli.main import main
from tests.library.workflows import serving
from tests.support.coordinator.guarded import TOKENS

SHOP = Path(__file__).with_name("shop.py")
WAITS = {"in_step": "begun", "tainted": "begun", "rolling_back": "rollback", "broken": "done"}
WAITS |= {"uncaught": "refused"}
WAITS |= {"parent": "child", "packed": "child", "new_argument-queued": ""}
WAITS |= {"branches": "wait wait", "stalled": "wait done"}
"""The last kinds of entries that the old code records, unless that is one `wait`."""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """A coordinator with the open workflows, and the service's directory as the current one."""
    directory = tmp_path_factory.mktemp("shop")
    (directory / "shop.py").write_text(SHOP.read_text())
    with pytest.MonkeyPatch.context() as patch, chdir(directory):
        patch.setattr(serving, "SETTINGS", replace(serving.SETTINGS, tokens=[*TOKENS.values()]))
        with serving.coordinator_in_thread() as url:
            patch.setenv("QUORUMLOG_COORDINATOR", url)
            patch.setenv("QUORUMLOG_COORDINATOR_TOKEN", "secret unbound submit")
            with subprocess.Popen([sys.executable, "shop.py"], stdin=subprocess.PIPE) as old:
                wait_until(lambda: old.poll() is not None or all_wait(url))
                assert old.poll() is None
            (directory / "effects").write_text("")
            yield SimpleNamespace(url=url, effects=directory / "effects")


def wait_until(condition) -> None:
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def workflows_of(url: str, service: str, **request: object) -> list[dict]:
    headers = {"Authorization": "Bearer secret unbound submit"}
    body = {"service": service, **request}
    return requests.post(f"{url}/v1/workflows/journals", json=body, headers=headers, timeout=60).json()[
        "workflows"
    ]


def all_wait(url: str) -> bool:
    found = [each for name in ("shop", "depot", "troubled") for each in workflows_of(url, name)]
    found += workflows_of(url, "shop", after="long")  # that fills a page
    by_id = {each["gid"]: each for each in found}
    for gid, each in by_id.items():
        rest = workflows_of(url, "shop", gid=gid, seen=len(each["entries"])) if gid == "long" else [each]
        if Counter(WAITS.get(gid, "wait").split()) - Counter(entry["kind"] for entry in rest[0]["entries"]):
            return False
    return len(by_id) == 38 and by_id["broken"]["halted"]


@pytest.fixture(autouse=True)
def has_no_effect(site, monkeypatch):
    """No step and no cleanup code runs, and nothing about a workflow, a worker or a schedule is stored."""
    written, write = [], StoreKV.write
    monkeypatch.setattr(StoreKV, "write", lambda kv, each: written.extend(each.puts) or write(kv, each))
    yield
    assert site.effects.read_text() == ""
    assert not [
        key for key in written if any(part in key for part in ("/journal/", "/process/", "/schedule/"))
    ]


def check(deploy: str, *arguments: str, **environment: str) -> SimpleNamespace:
    with (
        pytest.MonkeyPatch.context() as patch,
        redirect_stdout(io.StringIO()) as out,
        redirect_stderr(io.StringIO()) as err,
    ):
        for name, value in {"DEPLOY": deploy, **environment}.items():
            patch.setenv(name, value)
        status = main(["check-deploy", *arguments])
    found = SimpleNamespace(status=status, out=out.getvalue(), err=err.getvalue())
    if "--json" in arguments:
        found.report = json.loads(found.out)
        found.groups = {gid: group for group in found.report["groups"] for gid in group["ids"]}
        found.verdicts = {gid: group["verdict"] for gid, group in found.groups.items()}
    return found


def line_of(function: str) -> int:
    lines = enumerate(SHOP.read_text().splitlines(), 1)
    return next(
        number for number, line in lines if f"# at: {function} " in f"{line} " and "such as" not in line
    )


@pytest.fixture(scope="module")
def wrong(site) -> SimpleNamespace:
    return check("wrong", "--json", "shop:flows", QUORUMLOG_COORDINATOR_TOKEN="secret shop submit")


FINDINGS = [
    ("removed", "would_halt", "step 01 was step reserve, and now it is step charge"),
    ("unpatched", "would_halt", "step 01 was step charge, and now it is step check_fraud"),
    ("shortened", "would_halt", "step 02 was event go, and now its function returns without it"),
    ("new_result", "would_halt", "the recorded result of pay in step 01 is"),
    ("new_argument", "would_halt", "an argument that it was started with is"),
    ("bug", "would_halt", "KeyError: 'bug'"),
    ("branches", "would_halt", "step 02.01 was step charge, and now it is step check_fraud"),
    ("stalled", "would_halt", "would wait forever for the function to come to step 02, step charge"),
    ("rolling_back", "would_halt", "step 01 had the compensation charge, and now it has none"),
    ("tainted", "would_halt", "the new value would reach step 02, hang"),
    ("long", "would_halt", "step 13 was step charge"),
    ("new_call", "unchecked", "a worker would start a child workflow"),
    ("lost_undo", "would_halt", "(only if the workflow is rolled back)"),
    ("new_field", "would_halt", "step 02, charge, now receives a renamed field"),
    ("new_price", "at_risk", "step 01, charge, now receives data that differs"),
    (
        "uncaught",
        "at_risk",
        "rolled back, since its function raises. A deploy alone replays the error of step 01",
    ),
    ("broken", "halted", "KeyError: 'old'"),
]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(("function", "verdict", "cause"), FINDINGS, ids=[each[0] for each in FINDINGS])
def test_a_wrong_deploy_is_found_with_its_line(wrong, function: str, verdict: str, cause: str) -> None:
    group = wrong.groups[function]
    assert cause in group["cause"]
    assert (group["verdict"], group["file"], group["line"]) == (verdict, "shop.py", line_of(function))


def test_the_findings_are_grouped_and_counted(wrong) -> None:
    assert "no workflow called renamed" in wrong.groups["renamed"]["cause"]
    assert wrong.groups["bug"]["ids"] == ["bug", "bug-2"]
    assert wrong.groups["new_argument"]["ids"] == ["new_argument", "new_argument-queued"]
    counts = {"would_halt": 16, "unchecked": 1, "at_risk": 2, "halted": 1, "passed": 7}
    assert (wrong.status, wrong.report["counts"]) == (1, counts)
    assert wrong.err.startswith("replaying shop: 0 of 27 workflows\n")


@pytest.mark.slow
def test_the_same_deploy_passes_once_it_is_right() -> None:
    found = check("right", "shop:flows")
    assert found.status == 0
    assert found.out.splitlines() == [
        "VERDICT         COUNT  FUNCTION  PLACE  WORKFLOWS",
        "already halted  1      broken    -      broken",
        "    its journal replays with this code",
        "",
        "shop: 1 already halted, 26 passed",
    ]


@pytest.mark.slow
def test_blocking_workflows_are_checked_although_their_module_opens_its_worker() -> None:
    found = check("wrong", "shop:blocking", "--json")
    assert (found.status, found.report["counts"]["passed"]) == (1, 1)
    assert {gid: group["line"] for gid, group in found.groups.items()} == {
        name: line_of(name) for name in ("shipped", "billed")
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "status"),
    [
        ("--function lost_undo", 1),
        ("--function new_price", 0),
        ("--function new_price --strict", 1),
        ("--function new_call", 3),
    ],
)
def test_the_exit_status(arguments: str, status: int) -> None:
    assert check("wrong", "shop:flows", *arguments.split()).status == status


@pytest.mark.slow
def test_a_service_that_the_cluster_does_not_know_is_no_pass() -> None:
    found = check("right", "shop:unused")
    assert (found.status, found.out) == (3, "")
    assert "no workers, schedules or open workflows for service shpo" in found.err


@pytest.mark.slow
def test_a_first_deploy_may_pass() -> None:
    found = check("right", "shop:unused", "--allow-unknown")
    assert (found.status, found.out) == (0, "shpo: no open workflows\n")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        ("shop", "expected MODULE:NAME"),
        ("shpo:flows", "No module named 'shpo'"),
        ("shop:flows --function rmoved", "has no workflow called rmoved"),
    ],
)
def test_a_mistake_in_the_command_is_named(arguments: str, problem: str) -> None:
    found = check("right", *arguments.split())
    assert (found.status, found.out, problem in found.err) == (2, "", True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "problem"),
    [
        ("blocking.serve()", "it calls `serve` at import time"),
        ("billed.start('new')", "it would start a billed workflow at import time"),
        ("os._exit(0)", "importing eager:flows hung or crashed"),
    ],
)
def test_a_module_that_acts_when_it_is_imported_has_no_effect(code: str, problem: str) -> None:
    Path("eager.py").write_text(f"from shop import *\n{code}\n")
    found = check("right", "eager:flows", PYTHONDONTWRITEBYTECODE="1")
    assert (found.status, problem in found.err) == (2, True)


@pytest.mark.slow
def test_the_token_of_another_service_sees_nothing() -> None:
    found = check("wrong", "shop:flows", "--json", QUORUMLOG_COORDINATOR_TOKEN="secret billing submit")
    assert (found.status, found.groups) == (2, {})
    assert "bound to the service billing" in found.report["error"]


@pytest.mark.slow
def test_a_coordinator_without_the_route_is_no_pass(monkeypatch) -> None:
    find = Routes.find
    monkeypatch.setattr(Routes, "find", lambda routes, _: find(routes, Request("POST", "/v1/workflows/none")))
    found = check("right", "shop:flows")
    assert (found.status, found.out, "Upgrade the nodes" in found.err) == (3, "", True)


@pytest.mark.slow
def test_a_cluster_that_is_down_is_no_pass() -> None:
    with serving.coordinator_in_thread() as url:
        pass
    found = check("right", "shop:flows", QUORUMLOG_COORDINATOR=url)
    assert (found.status, found.out, "Is it running?" in found.err) == (3, "", True)


@pytest.mark.slow
def test_code_that_hangs_or_exits_is_named_and_the_check_goes_on() -> None:
    found = check("wrong", "shop:troubled", "--json", "--timeout", "1")
    assert (found.status, {*found.verdicts.values()}) == (3, {"unchecked"})
    assert found.report["counts"]["passed"] == 2  # the second needs the semaphore that the first has kept
    assert found.groups["blocks-0"]["ids"] == ["blocks-0", "blocks-1", "blocks-2"]
    assert [found.groups[f"{name}-0"]["line"] for name in ("blocks", "awaits")] == [
        *map(line_of, ("blocks", "awaits"))
    ]
    assert "skipped" in found.groups["blocks-3"]["cause"]
    assert "terminated or blocked the process" in found.groups["exits-0"]["cause"]


@pytest.mark.slow
@pytest.mark.parametrize(("limit", "replayers"), [("WORKFLOWS_MAX = 7", 4), ("SPLIT_THRESHOLD = 7", 2)])
def test_several_replayers_find_the_same(wrong, tmp_path: Path, limit: str, replayers: int) -> None:
    Path("small.py").write_text(
        "from shop import flows\nfrom quorumlog.deploy_check import replayer\n"
        f"replayer.{limit}\nopen('{tmp_path}/imports', 'a').write('.')\n"
    )
    assert check("wrong", "small:flows", "--json", PYTHONDONTWRITEBYTECODE="1").report == wrong.report
    assert (tmp_path / "imports").read_text() == "." * replayers


@pytest.mark.slow
def test_ctrl_c_unwinds_nothing() -> None:
    pause = (
        "import shop\nfrom shop import *\n"
        "async def wait(run):\n"
        "    if run.id == 'removed':\n"
        "        Path('pid.new').write_text(str(os.getpid())); os.rename('pid.new', 'pid')\n"
        "        await asyncio.sleep(3600)\n"
        "    await run.event('go')\n"
        "shop.wait = wait\n"
    )
    Path("paused.py").write_text(pause)
    command = [sys.executable, "-m", "quorumlog", "check-deploy", "paused:flows", "--timeout", "600"]
    with subprocess.Popen(command, env=os.environ | {"DEPLOY": "right"}, start_new_session=True) as process:
        wait_until(Path("pid").exists)
        os.killpg(process.pid, signal.SIGINT)
    assert process.returncode == 130
    with pytest.raises(ProcessLookupError):
        os.kill(int(Path("pid").read_text()), 0)
