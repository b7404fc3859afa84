"""The current code opens what each release stored, finds everything, and lets unfinished work end."""

import json
import shutil
import sqlite3
from functools import partial
from pathlib import Path

import pytest

import raft
from coordinator import cron
from kvstore.client import Client, RequestRefused
from quorumlog import answer_call, create_table
from quorumlog_cli.main import main
from tests.compatibility import DATA
from tests.compatibility.archives import like
from tests.compatibility.nodes import PARTICIPANT_PORT, Nodes
from tests.compatibility.scenarios import (
    BANK,
    CHECKED,
    DEPOT,
    FINGERPRINTS,
    GRPC_STEPS,
    INTEGER_KEY,
    JSON_MACHINE,
    LENDING,
    PACKED,
    REDELIVERIES,
    ROWS,
    SCENARIOS,
    SCHEDULES,
    SESSIONS,
    SHOP,
    STORE,
    TRANSACTIONS,
    USERS,
    VALUES,
    Scenario,
    checked,
    embedded,
    fingerprints,
    grpc_steps,
    packed,
    redeliveries,
    rows,
    sessions,
    store,
    transactions,
    values,
)
from tests.compatibility.scenarios.services import run_service
from tests.support.cluster.cluster import wait_until
from tests.support.coordinator.over_grpc import Recorder
from tests.support.releases import PREVIOUS, RELEASES, Release, since
from tests.support.users import APP


def recordings(*scenarios: Scenario) -> list:
    return [
        pytest.param(scenario, release, id=f"{scenario.name}-{release}")
        for scenario in scenarios
        for release in scenario.releases
    ]


def test_everything_recorded_is_tested() -> None:
    tested = {each.archive(DATA / release.version) for each in SCENARIOS for release in each.releases}
    assert set(DATA.glob("*/*.tar.xz")) == tested
    assert {path.name for path in DATA.iterdir()} == {release.version for release in RELEASES}


WITH_A_LOG = [each for each in SCENARIOS if each.create and each is not ROWS]


@pytest.mark.parametrize(("scenario", "release"), recordings(*WITH_A_LOG))
def test_the_log_is_valid(scenario: Scenario, release: Release, tmp_path: Path) -> None:
    scenario.unpack(release, tmp_path)
    assert main(["wal", "verify", str(tmp_path / "n1")]) == 0


@pytest.mark.parametrize("release", STORE.releases, ids=str)
def test_the_backup_is_valid(release: Release, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    expected = STORE.unpack(release, tmp_path)
    assert main(["snapshot", "status", str(tmp_path / store.BACKUP), "-o", "json"]) == 0
    assert json.loads(capsys.readouterr().out)["revision"] == expected["keys"]["revision"]


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_ports")
@pytest.mark.parametrize("release", STORE.releases, ids=str)
async def test_a_cluster_resumes(release: Release, tmp_path: Path) -> None:
    expected = STORE.unpack(release, tmp_path)
    with Nodes(tmp_path, size=3) as nodes:
        await nodes.serve()
        assert like(await store.cluster(nodes), expected["cluster"]) == expected["cluster"]
        await verify_keys(nodes, expected)
        await nodes.shut_down()


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_ports")
@pytest.mark.parametrize("release", STORE.releases, ids=str)
async def test_a_backup_is_restored(release: Release, tmp_path: Path) -> None:
    expected = STORE.unpack(release, tmp_path)
    with Nodes(tmp_path / "restored") as nodes:
        await nodes.restore(tmp_path / store.BACKUP)
        await nodes.serve()
        await verify_keys(nodes, expected)


async def serve_with_authentication(nodes: Nodes) -> None:
    async def is_ready() -> bool:  # `serve` would need a login
        return "ready to serve" in nodes.members[0].log_tail()

    nodes.start()
    await wait_until(is_ready, "the member is ready")


async def verify_keys(nodes: Nodes, expected: dict) -> None:
    assert like(await store.keys(nodes, expected["compacted"]), expected["keys"]) == expected["keys"]
    async with Client(nodes.endpoints) as client:
        with pytest.raises(RequestRefused, match="has been compacted"):
            await client.get("count", revision=expected["compacted"] - 1)
        assert (await client.put("new", "yes")).header.revision == expected["keys"]["revision"] + 1


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_ports")
@pytest.mark.parametrize("release", TRANSACTIONS.releases, ids=str)
async def test_transactions_end(release: Release, tmp_path: Path) -> None:
    expected = TRANSACTIONS.unpack(release, tmp_path)
    with Nodes(tmp_path, has_coordinator=True) as nodes:
        async with transactions.participant({}, queries := {}) as calls:
            await nodes.serve()
            assert like(await transactions.finished(nodes), expected["finished"]) == expected["finished"]
            await transactions.dtm(nodes, "submit", gid="tcc-open", trans_type="tcc")
            message = {"steps": [{"action": "topic://orders"}], "payloads": ["4"]}
            await transactions.dtm(nodes, "submit", gid="to-a-topic", trans_type="msg", **message)
            for gid in ("saga-open", "tcc-open", "to-a-topic"):
                await transactions.wait_for_status(nodes, gid, "succeed")
        assert set(calls) == {"/late 2", "/confirm 3", "/subscriber 4"}
        async with Client(nodes.endpoints) as client:
            await client.lease_revoke(expected["lease"])
        assert await nodes.ctl("get", "leased") == ""

    # An old block may rely on a try without a barrier. Barriers recognize it if it has a digest.
    needs_try = release in since("0.14.0") or release not in since("0.7.0")
    create_table(connect := partial(sqlite3.connect, tmp_path / "participant.db"))
    status, *_ = answer_call(connect, lambda cursor, payload: None, queries["/confirm"], b"3")
    assert status == (409 if needs_try else 200)


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_ports")
@pytest.mark.parametrize(("scenario", "release"), recordings(SHOP, BANK, DEPOT))
async def test_a_service_finishes_its_work(scenario: Scenario, release: Release, tmp_path: Path) -> None:
    scenario.unpack(release, tmp_path)
    await run_service(scenario.name, "finish", tmp_path)


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_ports")
@pytest.mark.parametrize("scenario", [SHOP, BANK, DEPOT], ids=lambda scenario: scenario.name)
async def test_a_service_finishes_with_the_previous_library(scenario: Scenario, tmp_path: Path) -> None:
    scenario.unpack(PREVIOUS, tmp_path)
    PREVIOUS.unpack(tmp_path / "library")
    await run_service(scenario.name, "finish", tmp_path, tmp_path / "library")


@pytest.mark.parametrize("release", SCHEDULES.releases, ids=str)
def test_schedules_are_due_at_the_same_times(release: Release, tmp_path: Path) -> None:
    """The times are near changes of the clocks, and in the past, so that no new rule of a zone moves them."""
    for line, zone, at, *expected in SCHEDULES.unpack(release, tmp_path):
        times = cron.parse(line, zone)
        assert [times.until(at), times.after(at)] == expected, (line, zone, at)


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_ports")
@pytest.mark.parametrize("release", USERS.releases, ids=str)
async def test_users_keep_their_permissions(release: Release, tmp_path: Path) -> None:
    USERS.unpack(release, tmp_path)
    with Nodes(tmp_path) as nodes:
        await serve_with_authentication(nodes)
        assert await nodes.ctl("--user", APP, "get", "app/colour") == "app/colour\nblue\n"
        with pytest.raises(AssertionError, match="permission denied"):
            await nodes.ctl("--user", APP, "put", "other", "red")
        with pytest.raises(AssertionError, match="user name is empty"):
            await nodes.ctl("get", "app/colour")


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_ports")
@pytest.mark.parametrize("source", ["state", "log"])
@pytest.mark.parametrize("release", SESSIONS.releases, ids=str)
async def test_retries_get_their_stored_responses(release: Release, source: str, tmp_path: Path) -> None:
    expected = SESSIONS.unpack(release, tmp_path)
    if source == "log":
        shutil.rmtree(tmp_path / "n1" / "state")
    with Nodes(tmp_path) as nodes:
        await nodes.serve()
        assert like(await sessions.write(nodes, expected["birth"]), expected) == expected


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_ports")
@pytest.mark.parametrize("source", ["state", "log", "backup"])
@pytest.mark.parametrize("release", VALUES.releases, ids=str)
async def test_large_values_keep_their_history(release: Release, source: str, tmp_path: Path) -> None:
    expected = VALUES.unpack(release, tmp_path)
    with Nodes(tmp_path) as nodes:
        [member] = nodes.members
        if source == "log":
            shutil.rmtree(member.data_dir / "state")
        elif source == "backup":
            shutil.rmtree(member.data_dir)
            await nodes.restore(tmp_path / store.BACKUP)
        await nodes.serve()
        assert await values.history(nodes, expected["compacted"]) == expected
        if source != "backup":
            is_rebuilt = "the state is at 0;" in member.log_path.read_text()
            assert is_rebuilt == (source == "log")


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_ports")
@pytest.mark.parametrize("release", LENDING.releases, ids=str)
async def test_a_json_machine_has_the_same_state_and_digest(release: Release, tmp_path: Path) -> None:
    expected = LENDING.unpack(release, tmp_path)
    assert await embedded.run_program("finish", tmp_path) == expected


@pytest.mark.parametrize("release", [*ROWS.releases, None], ids=str)
async def test_a_row_machine_has_the_same_rows_and_outcomes(release: Release | None, tmp_path: Path) -> None:
    """None stands for this checkout."""
    expected = ROWS.unpack(release, tmp_path) if release else await rows.create(tmp_path)
    assert rows.answers(tmp_path) == expected
    assert expected[2:] == ["[False, True, True]", "(3, 'stored')"]


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_ports")
@pytest.mark.parametrize(("scenario", "release"), recordings(JSON_MACHINE, INTEGER_KEY))
async def test_a_json_machine_without_a_version_opens(
    scenario: Scenario, release: Release, tmp_path: Path
) -> None:
    def apply(state: dict, command: list) -> None:
        state[command[0]] = command[1]

    expected = dict(scenario.unpack(release, tmp_path))
    for start in ("first", "second"):
        machine = raft.JsonMachine(apply, {"initial": 0})
        node = await raft.Node.start(raft.NodeConfig(data_dir=str(tmp_path / "n1")), machine)
        await node.propose([start, 1], timeout_s=60)
        await node.stop()
        await node.wait_stopped()
        expected[start] = 1
        assert machine.state == expected


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_ports")
@pytest.mark.parametrize("release", PACKED.releases, ids=str)
async def test_packed_and_purged_transactions_do_not_run_again(release: Release, tmp_path: Path) -> None:
    expected = PACKED.unpack(release, tmp_path)
    with Nodes(tmp_path, has_coordinator=True) as nodes:
        async with transactions.participant({}) as calls:
            await nodes.serve()
            assert await packed.submit_all(nodes) == expected
        assert not calls


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_ports")
@pytest.mark.parametrize("release", FINGERPRINTS.releases, ids=str)
async def test_fingerprints_tell_a_retry_from_other_work(release: Release, tmp_path: Path) -> None:
    expected = FINGERPRINTS.unpack(release, tmp_path)
    with Nodes(tmp_path, has_coordinator=True) as nodes:
        async with transactions.participant({}) as calls:
            await nodes.serve()
            assert await fingerprints.retry(nodes) == expected
        assert not calls


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_ports")
@pytest.mark.parametrize("release", REDELIVERIES.releases, ids=str)
async def test_a_saga_that_has_met_another_attempt_only_looks_it_up(release: Release, tmp_path: Path) -> None:
    async def has_retried() -> bool:
        return bool(calls)

    look_up = REDELIVERIES.unpack(release, tmp_path)
    assert look_up == {"path": "/not-done", "digest": redeliveries.EARLIER_DIGEST, "action_done": "1"}
    with Nodes(tmp_path, has_coordinator=True) as nodes:
        async with redeliveries.participant() as calls:
            await nodes.serve()
            await wait_until(has_retried, "the saga has retried its second step")
            await redeliveries.wait_for_attention(nodes)
    assert all(call == look_up for call in calls)


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_ports")
@pytest.mark.parametrize("release", GRPC_STEPS.releases, ids=str)
async def test_grpc_steps_get_their_bytes(release: Release, tmp_path: Path) -> None:
    second_attempt, service = GRPC_STEPS.unpack(release, tmp_path), Recorder()
    service.port = PARTICIPANT_PORT
    with Nodes(tmp_path, has_coordinator=True) as nodes:
        async with service.running():
            await nodes.serve()
            await grpc_steps.submit_message(nodes, second_attempt)
            for gid in ("saga", "message"):
                await transactions.wait_for_status(nodes, gid, "succeed")
    received = {(await service.next()).message for _ in range(service.calls.qsize())}
    assert received == {grpc_steps.SAGA_PAYLOAD, grpc_steps.SECOND_PAYLOAD}


@pytest.mark.slow
@pytest.mark.usefixtures("fixed_ports")
@pytest.mark.parametrize("release", CHECKED.releases, ids=str)
async def test_authenticated_writes_are_replayed_from_the_log(release: Release, tmp_path: Path) -> None:
    expected = CHECKED.unpack(release, tmp_path)
    shutil.rmtree(tmp_path / "n1" / "state")
    with Nodes(tmp_path) as nodes:
        await serve_with_authentication(nodes)
        assert like(await checked.keys(nodes), expected) == expected
