"""`export`, `import` and `ls`, with a real etcd. The slow tests have a quorumlog, and other limits."""

import asyncio
import json
import os
import subprocess
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from kvstore.client import (
    AckReport,
    Client,
    KeyValue,
    NothingWritten,
    OutcomeUnknown,
    PolicyUnmet,
    Put,
    SyncClient,
    Txn,
    Unavailable,
    prefix_range,
)
from quorumlog_cli.commands.key_scan import KeyScan
from quorumlog_cli.exports.formats import LAST_LINE, entry_line, first_line
from quorumlog_cli.main import main
from tests.cli.helpers import assert_one_line, ok, quorumlog
from tests.support.cluster.cluster import LocalCluster
from tests.support.etcd import ETCDCTL, running_etcd
from tests.support.kvstore.replicas import LocalServer
from tests.support.users import APP, etcdctl, require_login

DATA = st.binary() | st.text().map(str.encode)


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Not the shared etcd: an import may search the whole history, which other tests make long."""
    with running_etcd(tmp_path_factory.mktemp("etcd")) as running:
        yield running.endpoint


@pytest.fixture
def client(etcd: str) -> Iterator[SyncClient]:
    with SyncClient(etcd, timeout_s=60) as opened:
        yield opened


@pytest.fixture
def run(etcd: str, capsysbinary: pytest.CaptureFixture[bytes]):
    """Runs a command in this process, which is faster. Returns its status, its output and its errors."""

    def command(*arguments: object, at: str = etcd) -> tuple[int, str, str]:
        status = main([*map(str, arguments), "--endpoints", at, "--timeout", "60"])
        out, err = capsysbinary.readouterr()
        return status, out.decode(errors="replace"), err.decode()

    return command


@pytest.fixture
def ours(tmp_path: Path) -> Iterator[str]:
    server = LocalServer(str(tmp_path / "ours"))
    yield f"127.0.0.1:{server.port}"
    server.stop()


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "keys.jsonl"


def lines(pairs: dict[str, str]) -> bytes:
    return "".join(json.dumps({"key": k, "value": v}) + "\n" for k, v in pairs.items()).encode()


def lease_line(lease: int, ttl_s: int, cluster_id: int) -> str:
    """A lease in a line of its own, which is only read."""
    return json.dumps({"header": {"lease": f"{lease:x}", "ttl_s": ttl_s, "cluster": f"{cluster_id:x}"}})


def stored(client: SyncClient, prefix: str) -> dict[bytes, bytes]:
    return {kv.key: kv.value for kv in client.get_prefix(prefix)}


def put_all(client: SyncClient, pairs: dict) -> None:
    puts = [Put(key, value) for key, value in pairs.items()]
    for start in range(0, len(puts), 100):
        client.txn(Txn(success=tuple(puts[start : start + 100])))


@contextmanager
def member(directory: Path, kind: str, *flags: str) -> Iterator[str]:
    with LocalCluster(directory, kind=kind, size=1, extra_args=flags) as cluster:
        cluster.start()
        asyncio.run(cluster.wait_healthy())
        yield cluster.members[0].endpoint


@pytest.mark.slow
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(st.dictionaries(DATA, DATA))
def test_an_export_and_its_import_give_the_same_keys_and_values(run, client, key, file, pairs) -> None:
    pairs = {key.encode() + name: value for name, value in pairs.items()}
    client.delete_prefix(key)
    put_all(client, pairs)
    file.write_text(run("export", key, "--prefix")[1])
    client.delete_prefix(key)
    assert run("import", file)[0] == 0
    assert stored(client, key) == pairs


def test_an_import_without_tls_does_not_wait_for_the_certificate(etcd, key, file, tmp_path) -> None:
    os.mkfifo(pipe := tmp_path / "client.crt")
    file.write_text(json.dumps({"key": key, "value": "v"}))
    done = quorumlog("import", str(file), "--cert", str(pipe), endpoints=f"http://{etcd}")
    assert ok(done).startswith("imported 1 key")


def test_an_export_of_an_earlier_revision(run, client, key) -> None:
    revision = client.put(key, "old").header.revision
    client.delete(key)
    expected = (
        f'{{"quorumlog_export":1,"revision":{revision}}}\n{{"key":"{key}","value":"old"}}\n{{"end":true}}\n'
    )
    assert run("export", key, "--rev", revision) == (0, expected, "")
    assert "--prefix selects" in run("export", key)[2]
    assert run("export", key, "--rev", 2**60)[:2] == (1, "")


async def test_a_scan_stays_at_its_revision(etcd: str, key: str) -> None:
    async with Client(etcd, timeout_s=60) as client:
        await client.txn(Txn(success=tuple(Put(f"{key}{n:03}") for n in range(100))))
        seen = 0
        async for _ in KeyScan(client, *prefix_range(key)):
            if (seen := seen + 1) == 1:
                await client.delete_prefix(key)
        assert seen == 100


async def test_a_page_that_is_too_large_is_read_in_smaller_ones(etcd: str, key: str) -> None:
    async with Client(etcd, timeout_s=60, response_bytes_max=50_000) as client:
        await client.txn(Txn(success=tuple(Put(f"{key}{n}", b"v" * 20_000) for n in range(5))))
        assert len([kv async for kv in KeyScan(client, *prefix_range(key))]) == 5


def test_the_output_of_etcdctl_through_a_pipe(etcd: str, client, key) -> None:
    pairs = {key.encode() + b"\xff": bytes(range(256)), key.encode(): b""}
    put_all(client, pairs)
    command = [ETCDCTL, "--endpoints", etcd, "--command-timeout=60s", "get", key, "--prefix", "-w", "json"]
    printed = subprocess.run(command, capture_output=True, check=True).stdout
    client.delete_prefix(key)
    assert ok(quorumlog("import", stdin=printed, endpoints=etcd)).startswith("imported 2 keys in revision ")
    assert stored(client, key) == pairs


def test_the_output_of_get_is_imported_or_refused_but_never_misread(run, client, file) -> None:
    client.put("text", "json")  # both are valid base64
    file.write_text(run("get", "text", "-o", "text-json")[1])
    assert run("import", file)[0] == 2
    file.write_text(run("get", "text", "-o", "json")[1])
    client.delete("text")
    assert run("import", file)[0] == 0 and client.get("text").value == b"json"


def test_an_error_in_the_last_line_prevents_every_write(etcd: str, client, key) -> None:
    data = lines({f"{key}{n}": "v" for n in range(300)}) + b"{"
    assert_one_line(quorumlog("import", stdin=data, endpoints=etcd), 2, "line 301", "nothing was written")
    assert not stored(client, key)


def test_more_keys_and_bytes_than_a_txn_takes(run, client, key, file) -> None:
    pairs = {f"{key}{n}": "v" * (600_000 if n < 3 else 1) for n in range(300)}
    file.write_bytes(lines({f"{key}0": "the later line wins"}) + lines(pairs))
    assert run("import", file)[0] == 0
    assert stored(client, key) == {name.encode(): value.encode() for name, value in pairs.items()}


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("options", [(), ("--dry-run",)])
def test_a_value_above_the_limit_of_the_server_prevents_every_write(run, client, key, file, options) -> None:
    file.write_bytes(lines({f"{key}a": "v", f"{key}b": "v" * 1_600_000}))
    status, _, errors = run("import", file, *options)
    assert status == 1 and "line 2" in errors and "nothing was written" in errors
    assert not stored(client, key)


def test_without_authentication_an_import_sends_each_key_once(run, key, file, monkeypatch) -> None:
    async def counted(self, txn, **options):
        sent.extend((*txn.success, *txn.failure))
        return await real(self, txn, **options)

    real, sent = Client.txn, []
    monkeypatch.setattr(Client, "txn", counted)
    file.write_bytes(lines({f"{key}{n}": "v" for n in range(200)}))
    assert run("import", file)[0] == 0
    assert len(sent) == 200 + 1  # the largest is tried first


def test_a_dry_run(run, client, key, file) -> None:
    client.put(f"{key}d", "new", ttl_s=600)
    put_all(client, {f"{key}a": "old", f"{key}b": "new"})
    before = client.get_prefix(key).kvs
    file.write_bytes(lines({f"{key}{name}": "new" for name in "abcd"}))
    listed = f"change: {key}a\ncreate: {key}c\nchange: {key}d\n"
    assert run("import", file, "--dry-run") == (0, listed + "would import 4 keys: 1 new, 3 existing\n", "")
    found = json.loads(run("import", file, "--dry-run", "-o", "text-json")[1])
    assert (found["new"], found["change"]) == (1, {"count": 2, "keys": [f"{key}a", f"{key}d"]})
    assert client.get_prefix(key).kvs == before


@pytest.mark.parametrize("command", [("export",), ("get", "-o", "json")])
def test_a_key_keeps_its_lease_until_that_ends_in_this_cluster(run, client, key, file, command) -> None:
    lease = client.lease_grant(600)
    revision = client.put(key, "v", lease=lease).header.revision
    client.delete(key)
    file.write_text(run(*command, key, "--rev", revision)[1])
    assert run("import", file)[0] == 0 and client.get(key).lease == lease
    client.lease_revoke(lease)
    status, out, errors = run("import", file)
    assert (status, out) == (0, "imported 0 keys\n") and "skipped 1 key whose lease" in errors
    assert client.get(key) is None
    assert run("import", file, "--drop-leases")[0] == 0 and client.get(key).lease == 0


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("command", [("export",), ("get", "-o", "json")])
def test_a_compacted_cluster_still_knows_its_ended_leases(run, ours, key, file, command) -> None:
    with SyncClient(ours, timeout_s=60) as client:
        client.put(key, "v", ttl_s=600)
        file.write_text(run(*command, key, at=ours)[1])
        client.lease_revoke(client.get(key).lease)
        client.compact(client.put("later").header.revision)
        assert run("import", file, at=ours)[:2] == (0, "imported 0 keys\n") and client.get(key) is None


@pytest.mark.parametrize(
    "ttl_line", ["", '{"header":{"lease":"7","ttl_s":600}}'], ids=["without a TTL", "with a TTL"]
)
def test_a_compacted_cluster_imports_a_file_that_names_no_cluster(run, ours, file, ttl_line) -> None:
    with SyncClient(ours, timeout_s=60) as client:
        client.put("other")
        client.compact(client.put("other").header.revision)
        file.write_text(
            '{"quorumlog_export":1,"revision":2} {"key":"plain","value":"v"}'
            f'{{"key":"leased","value":"v","lease":"7"}} {ttl_line} {{"end":true}}'
        )
        status, _, errors = run("import", file, at=ours)
        assert status == 0 and client.get("plain").value == b"v"
        is_skipped = not ttl_line
        assert (client.get("leased") is None, "skipped 1 key" in errors) == (is_skipped, is_skipped)


@pytest.mark.parametrize(
    ("has_same_id", "revision"), [(False, 2), (True, 3), (True, 99)], ids=["compacted", "kept", "future"]
)
def test_another_cluster_is_told_by_its_history_or_its_id(run, ours, file, has_same_id, revision) -> None:
    with SyncClient(ours, timeout_s=60) as client:
        client.put("other")
        cluster_id = client.compact(client.put("other").header.revision).cluster_id
        file.write_text(
            f'{{"quorumlog_export":1,"revision":{revision}}} {{"key":"k","value":"v","lease":"7"}}'
            f'{lease_line(7, 600, cluster_id if has_same_id else 1)} {{"end":true}}'
        )
        assert run("import", file, at=ours)[0] == 0 and client.get("k").lease == 7


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("is_to_etcd", [False, True])
def test_keys_move_to_another_cluster_with_their_ttl(run, etcd, ours, key, file, is_to_etcd) -> None:
    def leases(client: SyncClient) -> dict:
        return {kv.key: (kv.lease, client.lease_status(kv.lease).ttl_s) for kv in client.get_prefix(key)}

    source, target = (ours, etcd) if is_to_etcd else (etcd, ours)
    with SyncClient(source, timeout_s=60) as old, SyncClient(target, timeout_s=60) as new:
        assert run("txn", "--then", f"put {key}own v --ttl 1h", at=source)[0] == 0
        shared, ended = old.lease_grant(600), old.lease_grant(600)
        puts = (
            Put(key + name, lease=lease) for name, lease in {"a": shared, "b": shared, "c": ended}.items()
        )
        revision = old.txn(Txn().then(*puts)).header.revision
        old.lease_revoke(ended)
        file.write_text(run("export", key, "--prefix", "--rev", revision, at=source)[1])
        assert "3 new" in run("import", file, "--dry-run", at=target)[1]
        assert run("import", file, "--skip-missing-leases", at=target)[:2] == (0, "imported 0 keys\n")
        assert new.lease_status(shared) is None
        for _ in range(2):
            assert run("import", file, at=target)[0] == 0
            assert leases(new) == leases(old) and leases(new)[f"{key}own".encode()][1] == 3600


def edited_exports(exported: str) -> Iterator[str]:
    """Yield the export of one leased key: renamed or not, filtered or not, and in each form of the file."""
    first, line, last = exported.splitlines()
    entry = json.loads(line)
    ttl = lease_line(int(entry["lease"], 16), entry["ttl_s"], int(entry["cluster"], 16))
    for edited in (entry, entry | {"key": entry["key"] + "copy"}):
        old_line = json.dumps({name: edited[name] for name in ("key", "value", "lease")})
        for body in (json.dumps(edited), old_line, f"{old_line}\n{ttl}"):
            yield body
            yield f"{first}\n{body}\n{last}"


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("server", ["etcd", "quorumlog", "compacted"])
def test_an_edited_export_revives_no_key(run, etcd, ours, key, file, server) -> None:
    at = etcd if server == "etcd" else ours
    with SyncClient(at, timeout_s=60) as client:
        client.put(key, "v", ttl_s=600)
        exported = run("export", key, at=at)[1]
        client.lease_revoke(client.get(key).lease)
        if server == "compacted":
            client.compact(client.put("later").header.revision)
        for text in edited_exports(exported):
            file.write_text(text)
            assert run("import", file, at=at)[:2] == (0, "imported 0 keys\n"), text
        assert not stored(client, key)


def test_a_renamed_key_is_not_revived_if_a_read_without_values_has_no_leases(
    run, client, key, file, monkeypatch
) -> None:
    """As from etcd 3.7 on."""
    read = Client.range

    async def without_leases(*arguments, **options):
        found = await read(*arguments, **options)
        kvs = tuple(replace(kv, lease=0) for kv in found)
        return replace(found, kvs=kvs) if options.get("keys_only") else found

    monkeypatch.setattr(Client, "range", without_leases)
    client.put(key, "v", ttl_s=600)
    file.write_text(run("export", key)[1].replace(key, f"{key}copy"))
    client.lease_revoke(client.get(key).lease)
    assert run("import", file)[:2] == (0, "imported 0 keys\n")


@pytest.mark.slow
def test_a_cluster_with_the_same_id_takes_an_edited_export_only_with_its_ttl(run, ours, file) -> None:
    with SyncClient(ours, timeout_s=60) as client:
        header = client.put("k", "own", ttl_s=600).header
    line = entry_line(KeyValue(b"k", b"from another cluster", 2, 2, 1, 7), 600, header.cluster_id)
    exported = "\n".join([first_line(header.revision), line, LAST_LINE])
    for text in edited_exports(exported):
        file.write_text(text)
        status, out, _ = run("import", file, "--dry-run", at=ours)
        assert (status, "would import 1 key" in out) == ((0, True) if "ttl_s" in text else (1, False)), text


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("has_same_id", [False, True])
@pytest.mark.parametrize("exported_at", [4, 99], ids=["kept", "future"])
def test_an_earlier_import_does_not_make_a_lease_local(run, ours, file, has_same_id, exported_at) -> None:
    with SyncClient(ours, timeout_s=60) as client:
        cluster_id = client.member_list().header.cluster_id if has_same_id else 1
        line = entry_line(KeyValue(b"token", b"v", 3, 3, 1, 7), 600, cluster_id)
        file.write_text("\n".join([first_line(exported_at), line, LAST_LINE]))
        assert run("import", file, at=ours)[1] == "imported 1 key in revision 2\n"
        assert [client.put("other").header.revision for _ in range(2)] == [3, 4]
        client.lease_revoke(7)
        assert run("import", file, at=ours)[0] == 0 and client.get("token").lease == 7


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    ("source", "restored_from", "is_renewed"),
    [
        pytest.param((0, 0), 0, True, id="never restored"),
        pytest.param((0, 0), 5, True, id="the other cluster was restored"),
        pytest.param((1, 1), 0, True, id="restored before the put"),
        pytest.param((0, 2), 0, False, id="restored after it, from an unknown cluster"),
    ],
)
def test_a_put_at_the_revision_of_another_cluster_is_local_only_if_it_is_from_a_backup(
    run, tmp_path, file, request, source, restored_from, is_renewed
) -> None:
    server = LocalServer(str(tmp_path / "standby"))
    request.addfinalizer(server.stop)
    server.replica.cluster_id, server.context.restored_from, at = 9, source, f"127.0.0.1:{server.port}"
    line = json.loads(entry_line(KeyValue(b"token", b"v", 2, 2, 1, 7), 600, 1, restored_from))
    file.write_text(json.dumps(line))
    assert run("import", file, at=at)[1] == "imported 1 key in revision 2\n"
    with SyncClient(at, timeout_s=60) as client:
        for fields in (line, {name: line[name] for name in line if name != "revision"}):
            file.write_text("\n".join([first_line(2), json.dumps(fields), LAST_LINE]))
            if client.lease_status(7):
                client.lease_revoke(7)
            assert run("import", file, at=at)[0] == 0 and (client.get("token") is not None) == is_renewed


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["etcd", "quorumlog"])
def test_an_edited_export_of_a_restricted_user_revives_no_key(run, tmp_path, file, kind) -> None:
    with member(tmp_path, kind) as at:
        require_login(at)
        lease = etcdctl(at, "lease", "grant", "600").split()[1]
        etcdctl(at, "put", "app/k", "v", "--lease", lease)
        exported = run("export", "app/k", "--user", APP, at=at)[1]
        etcdctl(at, "lease", "revoke", lease)
        for text in edited_exports(exported):
            file.write_text(text)
            assert run("import", file, "--user", APP, at=at)[:2] == (0, "imported 0 keys\n"), text
        file.write_text('{"key":"app/k","value":"from another cluster","lease":"7e57"}')
        assert run("import", file, "--user", APP, at=at)[0] == 1


def test_a_key_with_a_lease_has_one_complete_line(run, client, key) -> None:
    put = client.put(key, "v", ttl_s=600).header
    client.put("later")
    _, line, _ = run("export", key)[1].splitlines()
    assert line == (
        f'{{"key":"{key}","value":"v","lease":"{client.get(key).lease:x}","ttl_s":600,'
        f'"cluster":"{put.cluster_id:x}","revision":{put.revision}}}'
    )


def test_a_filtered_export_moves_to_a_compacted_cluster(run, client, ours, key, file, monkeypatch) -> None:
    monkeypatch.setattr("quorumlog_cli.commands.key_scan._PAGE_KEYS_MAX", 2)
    client.txn(Txn().then(*(Put(f"{key}{n}", ttl_s=600 + n) for n in range(3))))
    file.write_text("".join(line for line in run("export", key, "--prefix")[1].splitlines() if key in line))
    with SyncClient(ours, timeout_s=60) as target:
        target.compact(target.put("other").header.revision)
        assert run("import", file, at=ours)[0] == 0
        assert [target.lease_status(kv.lease).ttl_s for kv in target.get_prefix(key)] == [600, 601, 602]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("is_compacted", [False, True])
@pytest.mark.parametrize("restored", [["side"], ["live"], ["side", "live"]], ids="+".join)
def test_the_keys_of_a_backup_keep_the_state_of_their_leases(
    run, tmp_path, file, monkeypatch, request, restored, is_compacted
) -> None:
    """Both clusters have the first two revisions of cluster 1."""
    monkeypatch.setattr(Client, "lease_keep_alive", renew := AsyncMock(return_value=600))
    at = {}
    for name, cluster_id in {"side": 2, "live": 3}.items():
        server = LocalServer(str(tmp_path / name))
        request.addfinalizer(server.stop)
        server.replica.cluster_id = 1
        if name in restored:
            server.replica.cluster_id, server.context.restored_from = cluster_id, (1, 2)
        at[name] = f"127.0.0.1:{server.port}"
    with SyncClient(at["side"], timeout_s=60) as side, SyncClient(at["live"], timeout_s=60) as live:
        for client in (side, live):
            revoked, running = (client.lease_grant(600, lease_id=lease) for lease in (7, 8))
            client.txn(Txn().then(Put("a/revoked", lease=revoked), Put("a/running", lease=running)))
        side.put("a/later", ttl_s=600)
        live.lease_revoke(revoked)
        revision = live.delete("a/running").header.revision
        if is_compacted:
            live.compact(revision)
        whole = run("export", at=at["side"])[1]
        for text in (whole, "".join(whole.splitlines()[1:-1]), whole.replace("a/", "a/copy/")):
            file.write_text(text)
            assert run("import", file, at=at["live"])[0] == 0
            assert {kv.lease for kv in live.get_prefix("a/")} == {running, side.get("a/later").lease}
        assert running not in [call.args[0] for call in renew.call_args_list]


def test_an_import_of_keys_with_ttls_is_taken_back(run, ours, file) -> None:
    file.write_text(entry_line(KeyValue(b"app/token", b"v", 9, 9, 1, 7), 600, 99))
    assert run("import", file, at=ours)[1] == "imported 1 key in revision 2\n"
    assert run("undo", "--to", 1, "app/", "--prefix", at=ours)[:2] == (0, "deleted 1 key (revision 3)\n")


def test_a_cluster_knows_its_id_after_a_tool_has_rounded_it(run, client, key, file) -> None:
    lease = client.lease_grant(600, lease_id=0x1D)
    cluster_id = client.put(key, "v", lease=lease).header.cluster_id
    printed = json.loads(run("get", key, "-o", "json")[1])
    client.lease_revoke(lease)
    printed["header"]["cluster_id"] = int(float(cluster_id))
    printed["kvs"][0]["key"] = b64encode(f"{key}copy".encode()).decode()
    file.write_text(json.dumps(printed))
    assert run("import", file)[:2] == (0, "imported 0 keys\n")


def test_a_script_removes_the_lease_from_every_line(run, client, key, file) -> None:
    client.put(key, "v", ttl_s=600)
    edited = [json.loads(line) for line in run("export", key)[1].splitlines()]
    assert [line["key"] for line in edited if line.pop("lease", None)] == [key]
    file.write_text("\n".join(map(json.dumps, edited)))
    assert run("import", file)[0] == 0 and client.get(key).lease == 0


@pytest.mark.slow
def test_only_a_lease_from_another_cluster_is_renewed(run, client, key, file, monkeypatch) -> None:
    monkeypatch.setattr(Client, "lease_keep_alive", renew := AsyncMock(return_value=600))
    client.put(key, "v", ttl_s=600)
    exported = run("export", key)[1]
    foreign = exported.replace('"revision":', '"revision":999')
    for text, renewals in [*((each, 0) for each in edited_exports(exported)), (foreign, 1)]:
        file.write_text(text)
        assert run("import", file)[0] == 0 and renew.call_count == renewals


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("ahead", [0, 2**60])
def test_an_unknown_lease_without_a_ttl_prevents_every_write(run, client, key, file, ahead) -> None:
    revision = client.put("other").header.revision + ahead
    file.write_bytes(
        b'{"quorumlog_export":1,"revision":%d}\n' % revision
        + lines({f"{key}{n}": "v" for n in range(200)})
        + b'{"key":"%bleased","value":"","lease":"7e57"}\n{"end":true}' % key.encode()
    )
    for options in ((), ("--dry-run",)):
        status, _, errors = run("import", file, *options)
        assert status == 1 and "line 202" in errors and "--drop-leases" in errors
    assert not stored(client, key)
    assert run("import", file, "--skip-missing-leases")[0] == 0 and len(stored(client, key)) == 200


def test_a_lease_that_ends_during_an_import(run, client, key, file, monkeypatch) -> None:
    async def revoking(self, lease_id: int):
        if found := await real(self, lease_id):
            await self.lease_revoke(lease_id)
        return found

    client.txn(Txn().then(Put(f"{key}a", ttl_s=600), Put(f"{key}b")))
    file.write_text(run("export", key, "--prefix")[1])
    client.delete_prefix(key)
    real = Client.lease_status
    monkeypatch.setattr(Client, "lease_status", revoking)
    found = json.loads(run("import", file, "-o", "json")[1])
    assert (found["keys"], found["skipped_leased"]) == (1, 1)
    assert list(stored(client, key)) == [f"{key}b".encode()]


@pytest.mark.parametrize("failure", [Unavailable, OutcomeUnknown])
def test_an_import_that_fails_midway(run, client, key, file, monkeypatch, failure) -> None:
    async def failing(self, txn, **options):
        if any(put.key == f"{key}128".encode() for put in txn.success):
            raise failure("no leader", code="UNAVAILABLE", is_write=True)
        return await real(self, txn, **options)

    real = Client.txn
    file.write_bytes(lines({f"{key}{n}": "v" for n in range(200)}))
    with monkeypatch.context() as patched:
        patched.setattr(Client, "txn", failing)
        status, _, errors = run("import", file)
    assert status == 4 and "only 128 of 200 keys" in errors and "line 129" in errors
    assert len(stored(client, key)) == 128
    assert run("import", file)[0] == 0 and len(stored(client, key)) == 200


def test_an_unmet_ack_policy_is_reported_after_the_last_key(run, client, key, file, monkeypatch) -> None:
    async def unmet(self, txn, **options):
        await real(self, txn, **options)
        error = PolicyUnmet if txn.success else NothingWritten
        raise error("not met (revision 9)", code="DEADLINE_EXCEEDED", ack=AckReport("no", 1, 2, "sync"))

    real = Client.txn
    file.write_bytes(lines({f"{key}{n}": "v" for n in range(200)}))
    monkeypatch.setattr(Client, "txn", unmet)
    status, out, errors = run("import", file)
    assert (status, out) == (7, "imported 200 keys in revision 9\n") and "was not met" in errors
    assert len(stored(client, key)) == 200


def test_ls(run, client, key) -> None:
    put_all(client, {key + name: "v" for name in ("", "a", "a/1", "a/2/3", "a0", "b:1", "c//d")})
    revision = client.put(key + "z").header.revision
    client.delete(key + "z")

    def listed(prefix: str, *options: object) -> list[str]:
        return [line.removeprefix(key) for line in run("ls", key + prefix, *options)[1].splitlines()]

    assert listed("") == ["", "a", "a/", "a0", "b:1", "c/"]
    assert listed("a") == ["a", "a/", "a0"]
    assert listed("a/") == ["a/1", "a/2/"]
    assert listed("c/") == ["c//"]
    assert listed("b", "--separator", ":") == ["b:"]
    assert (listed("z"), listed("z", "--rev", revision)) == ([], ["z"])
    assert listed("a/", "-o", "text-json") == [f'{{"key":"{key}a/1"}}', f'{{"prefix":"{key}a/2/"}}']
    assert key in run("ls")[1].splitlines()


@pytest.mark.slow
def test_ls_does_not_read_the_keys_below_its_level(run, client, key, monkeypatch) -> None:
    async def counting(self, *arguments, **options):
        found = await real(self, *arguments, **options)
        read.extend(found)
        return found

    real, read = Client.range, []
    put_all(client, {f"{key}{name}/{n}": "v" for name in "ab" for n in range(500)})
    monkeypatch.setattr(Client, "range", counting)
    assert run("ls", key)[1] == f"{key}a/\n{key}b/\n"
    assert len(read) < 100 and not any(kv.value for kv in read)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["etcd", "quorumlog"])
def test_the_records_of_the_coordinator_and_low_limits(tmp_path: Path, kind: str) -> None:
    pairs = {f"k{n:02}": "v" * (9000 if n < 10 else 1) for n in range(40)} | {"z": "v"}
    record = lines({"quorumlog/tx/zz": "v"})
    with member(tmp_path, kind, "--max-txn-ops", "5", "--max-request-bytes", "20000") as endpoint:

        def run(*arguments: str, stdin: bytes = b""):
            return quorumlog(*arguments, "--timeout=50", stdin=stdin, endpoints=endpoint)

        assert_one_line(run("import", "--dry-run", stdin=lines(pairs) + record), 0, "skipped 1 key")
        assert_one_line(run("import", stdin=lines(pairs) + record), 0, "skipped 1 key")
        assert ok(run("get", "quorumlog/tx/zz")) == ""
        ok(run("import", "--repair", stdin=record))
        exported = run("export")
        assert_one_line(exported, 0, "--include-reserved")
        assert {
            each["key"]: each["value"] for each in map(json.loads, exported.text.splitlines()[1:-1])
        } == pairs
        assert "quorumlog/tx/zz" in ok(run("export", "--include-reserved"))
        assert ok(run("ls")).split() == list(pairs)
        assert "quorumlog/" in ok(run("ls", "--include-reserved")).split()
        assert "quorumlog/tx/zz" in ok(run("ls", "quorumlog/tx/")).split()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["etcd", "quorumlog"])
def test_a_key_that_the_user_may_not_write(tmp_path: Path, kind: str) -> None:
    with member(tmp_path, kind) as endpoint:
        require_login(endpoint)
        data = lines({f"app/{n}": "the largest" for n in range(200)} | {"other": "v", "app/b": "v"})
        for options in ((), ("--dry-run",)):
            outcome = quorumlog(
                "import", *options, "--user", APP, "--timeout=50", stdin=data, endpoints=endpoint
            )
            assert_one_line(outcome, 1, "nothing was written", "line 201", "permission denied")
        assert ok(quorumlog("ls", "app/", "--user", APP, "--timeout=50", endpoints=endpoint)) == ""


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["etcd", "quorumlog"])
def test_a_user_who_may_only_write_revives_no_key(tmp_path: Path, kind: str) -> None:
    with member(tmp_path, kind) as endpoint:
        require_login(endpoint)
        etcdctl(endpoint, "role", "grant-permission", "app", "write", "inbox")
        lease = etcdctl(endpoint, "lease", "grant", "600").split()[1]
        etcdctl(endpoint, "put", "inbox", "v", "--lease", lease)
        data = etcdctl(endpoint, "get", "inbox", "-w", "json").encode()
        etcdctl(endpoint, "lease", "revoke", lease)
        outcome = quorumlog("import", "--user", APP, "--timeout=50", stdin=data, endpoints=endpoint)
        assert outcome.text == "imported 0 keys\n"
