"""`quorumlog configure`: what it writes, what it leaves alone, and what an interruption leaves."""

import argparse
import errno
import io
import itertools
import json
import os
import re
import shutil
import ssl
import subprocess
import time
import tomllib
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, redirect_stderr, redirect_stdout, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509

from quorumlog_cli.hosts import certificates, directory
from quorumlog_cli.hosts.names import Host
from quorumlog_cli.main import main
from quorumlog_server.settings import flags
from raft import DataDirectory
from tests.cli.backups import snapshot_file
from tests.cli.helpers import Outcome, assert_one_line
from tests.support import ROOT

TOP = Path("quorumlog-config")
HOST_FILES = dict.fromkeys(directory.HOST_FILES, b"")
THREE = ("n1=10.0.0.1", "DB2.example", "n3=[fd00::3]")
HOSTS = [Host.parse(each) for each in THREE]


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def quorumlog(*arguments: str) -> Outcome:
    """Run a command in this process: another one would spend most of its time on imports."""
    stdout, stderr = io.TextIOWrapper(written := io.BytesIO()), io.StringIO()
    with redirect_stdout(stdout), redirect_stderr(stderr):
        status = main(arguments)
    return Outcome(status, written.getvalue(), stderr.getvalue())


def configure(*arguments: str) -> dict[str, str]:
    """Return the state of each folder."""
    outcome = quorumlog("configure", "-o", "json", *arguments)
    assert outcome.status == 0, outcome
    return {Path(each["folder"]).name: each["state"] for each in json.loads(outcome.stdout)}


def refused(*arguments: str) -> Outcome:
    before = files(Path())
    outcome = quorumlog("configure", *arguments)
    assert files(Path()) == before
    return outcome


def files(top: Path = TOP) -> dict[str, bytes]:
    return {str(path.relative_to(top)): path.read_bytes() for path in top.rglob("*") if path.is_file()}


def changed(before: dict[str, bytes]) -> set[str]:
    now = files()
    return {name for name in before if now.get(name) != before[name]}


def text_of(path: str) -> str:
    return (TOP / path).read_text()


def edit(path: str, pattern: str, replacement: str) -> None:
    text, count = re.subn(pattern, replacement, text_of(path))
    assert count
    (TOP / path).write_text(text)


def days_left(path: str) -> int:
    certificate = x509.load_pem_x509_certificate((TOP / path).read_bytes())
    return round((certificate.not_valid_after_utc - datetime.now(UTC)) / timedelta(days=1))


def member(name: str, top: Path = TOP) -> flags.ServeConfig:
    parser = argparse.ArgumentParser()
    flags.add_options(parser)
    file = top / "hosts" / name / "quorumlog.toml"
    return flags.load(parser.parse_args([f"--config-file={file}", "--data-dir=empty"]), {})


def handshake(host: str, address: str, client: str, *, trusted: str) -> None:
    """Connect to a member in memory, as strictly as Python does by default. Raises SSLError."""
    folder = TOP / "hosts" / host
    server_side = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=folder / trusted)
    server_side.verify_mode = ssl.CERT_REQUIRED
    server_side.load_cert_chain(folder / "member.crt", folder / "member.key")
    client_side = ssl.create_default_context(cafile=(TOP / client).with_name("members-ca.crt"))
    client_side.hostname_checks_common_name = False
    client_side.load_cert_chain(TOP / f"{client}.crt", TOP / f"{client}.key")
    for context in (server_side, client_side):
        context.verify_flags |= ssl.VERIFY_X509_STRICT
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = client_side.wrap_bio(down, up, server_hostname=address), server_side.wrap_bio(up, down, True)
    for end in ends * 2:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    assert all(end.getpeercert() for end in ends)


def test_each_host_gets_a_private_folder_without_the_keys_of_the_cas() -> None:
    assert configure(*THREE) == dict.fromkeys(
        ("ca", "n1", "db2.example", "n3", "admin", "archive-host"), "created"
    )

    written = files()
    assert not [path for path in (TOP, *TOP.rglob("*")) if path.stat().st_mode & 0o077]
    for key in ("ca/members-ca.key", "ca/store-ca.key"):
        assert [name for name, content in written.items() if written[key] in content] == [key]
    assert written["hosts/n1/quorumlog.service"] == (ROOT / "deploy/quorumlog.service").read_bytes()
    assert os.access(TOP / "hosts/n1/install.sh", os.X_OK)
    assert [days_left(path) for path in ("ca/store-ca.crt", "hosts/n1/member.crt")] == [3653, 365]


def test_members_and_clients_connect_but_a_client_is_no_member() -> None:
    configure(*THREE)
    for name, address in HOSTS:
        handshake(name, address, "clients/admin/client", trusted="store-ca.crt")
        handshake(name, address, "hosts/n1/member", trusted="members-ca.crt")
    with pytest.raises(ssl.SSLError):
        handshake("n1", "10.0.0.1", "clients/admin/client", trusted="members-ca.crt")
    with pytest.raises(ssl.SSLError, match="mismatch"):
        handshake("n1", "10.0.0.2", "clients/admin/client", trusted="store-ca.crt")


def test_serve_accepts_the_settings_and_each_cluster_has_its_own_ids() -> None:
    configure(*THREE)
    configure(*THREE, "--dir", "other")
    configs = [member(host.name) for host in HOSTS]
    assert all(config.members.keys() == {each.node_id for each in configs} for config in configs)
    assert member("n1", Path("other")).node_id != configs[0].node_id
    assert [config.listen_client_urls[0] for config in configs] == [
        f"https://{address}:2379" for address in ("10.0.0.1", "[::]", "[fd00::3]")
    ]


def test_a_host_and_a_client_are_added_and_only_the_endpoints_change() -> None:
    configure(*THREE)
    (TOP / "hosts/n1/quorumlog.toml").write_text("# edited")
    shutil.rmtree(TOP / "hosts/n3")
    before = files()

    states = configure("n1=10.0.0.1", "n4=10.0.0.4", "--client", "app")

    assert states == {
        "n1": "unchanged",
        "n4": "created",
        "admin": "updated",
        "archive-host": "updated",
        "app": "created",
    }
    assert changed(before) == {"clients/admin/env", "clients/archive-host/env"}
    assert all(f"10.0.0.4:{port}'" in text_of("clients/admin/env") for port in (2379, 36789))
    handshake("n4", "10.0.0.4", "clients/app/client", trusted="store-ca.crt")
    assert len(member("n4").members) == 4
    assert b'initial-cluster-state = "existing"' in files()["hosts/n4/quorumlog.toml"]
    operator_token = files()["hosts/n4/tokens"].split()[0]
    assert operator_token in files()["clients/admin/env"] and operator_token not in files()["clients/app/env"]


def test_endpoints_that_name_no_member_are_left_alone() -> None:
    configure(*THREE, "--client", "app")
    edit("clients/app/env", "'https:.*'", "'https://db.example:443'")
    assert configure("n4=10.0.0.4") == {"n4": "created", "admin": "updated", "archive-host": "updated"}


def test_a_repeated_run_keeps_edited_endpoints() -> None:
    configure(*THREE)
    edit("clients/admin/env", "https://10.0.0.1:2379,", "")
    assert set(configure(*THREE).values()) == {"unchanged"}


def test_load_balancers_stay_in_all_certificates() -> None:
    configure(*THREE, "--load-balancer", "DB.example")
    before = files()
    configure("--load-balancer", "10.0.0.100", "--load-balancer", "10.0.0.1")
    assert changed(before) == {"ca/cluster.json", *(f"hosts/{host.name}/member.crt" for host in HOSTS)}
    assert set(configure("--load-balancer", "db.example").values()) == {"unchanged"}
    configure("--renew")
    configure("n4=10.0.0.4")
    configure("--move", "n3=10.0.0.6")
    for name, own in (("n1", "10.0.0.1"), ("n3", "10.0.0.6"), ("n4", "10.0.0.4")):
        for address in (own, "db.example", "10.0.0.100"):
            handshake(name, address, "clients/admin/client", trusted="store-ca.crt")


def test_the_metrics_port_is_opened_on_request_also_in_a_directory_of_0_7() -> None:
    configure(*THREE)
    edit("ca/cluster.json", r',\s+"load_balancers"[^}]*', "")
    (TOP / "hosts/n3/install.sh").write_text("an earlier script")
    edit("hosts/n1/quorumlog.toml", r"\Z", 'listen-metrics-urls = "http://127.0.0.1:9"')
    assert not member("n3").listen_metrics_urls
    configure("--metrics")
    configure("n4=10.0.0.4")
    assert [member(name).listen_metrics_urls for name in ("n1", "db2.example", "n3", "n4")] == [
        (f"http://{each}",) for each in ("127.0.0.1:9", "[::]:2381", "[fd00::3]:2381", "10.0.0.4:2381")
    ]
    assert "--replace-settings" in text_of("hosts/n3/install.sh")


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    ("old", "address", "listens"),
    [(HOSTS[0], "db9.example", "[::]"), (HOSTS[1], "10.0.0.9", "[::]"), (HOSTS[2], "fd00::9", "[fd00::9]")],
)
def test_a_moved_host_keeps_its_edits_and_founds_no_cluster(old: Host, address: str, listens: str) -> None:
    new, settings = old._replace(address=address), f"hosts/{old.name}/quorumlog.toml"
    configure(*THREE, "--metrics", "--client", "app")
    configure("n4=10.0.0.11")
    edit(settings, '"1h"', '"9h"')

    assert "member update" in quorumlog("configure", "--move", str(new)).stderr

    config = member(new.name)
    assert config.is_joining and len(config.members) == 4 and '"9h"' in text_of(settings)
    assert config.advertise_peer_urls[0].endswith(f"//{new.url_host}:2380")
    assert config.listen_metrics_urls == (f"http://{listens}:2381",)
    assert not [name for name in files() if f"//{old.url_host}:" in text_of(name)]
    assert all(url in text_of("clients/app/env") for url in (new.url(2379), "//10.0.0.11:"))
    handshake(new.name, address, "hosts/n4/member", trusted="members-ca.crt")
    with pytest.raises(ssl.SSLError, match="mismatch"):
        handshake(new.name, old.address, "hosts/n4/member", trusted="members-ca.crt")


def test_after_a_move_the_hosts_restore_one_cluster_and_an_outdated_list_is_shown(tmp_path: Path) -> None:
    def restore(settings: Path) -> tuple[int, str]:
        options = f"--config-file={settings}", f"--data-dir={settings}.data", "--bump-revision=1"
        outcome = quorumlog("snapshot", "restore", str(backup), *options)
        assert outcome.status == 0, outcome
        with closing(DataDirectory.open(f"{settings}.data")) as restored:
            return restored.identity.cluster_id, outcome.stderr

    backup = snapshot_file(tmp_path)
    configure(*THREE)
    outdated = shutil.copy(TOP / "hosts/n1/quorumlog.toml", Path("outdated.toml"))
    assert "install each other host's folder" in quorumlog("configure", "--move", "n3=10.0.0.6").stderr

    [(_, printed)] = {restore(TOP / "hosts" / host.name / "quorumlog.toml") for host in HOSTS}
    assert "n1 at 10.0.0.1:2380, n3 at 10.0.0.6:2380" in printed
    assert "n3 at [fd00::3]:2380" in restore(outdated)[1]


def test_settings_with_an_unknown_address_are_not_reported_as_moved() -> None:
    configure(*THREE)
    edit("hosts/n1/quorumlog.toml", "10.0.0.1:2380", "other.example:2380")
    assert_one_line(refused("--move", "n1=10.0.0.9"), 2, "n1/quorumlog.toml", "initial-advertise-peer-urls")


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("arguments", ["--move n1=10.0.0.9", "n4=10.0.0.4 --metrics --load-balancer db"])
def test_an_interrupted_update_is_finished_by_the_same_command(
    arguments: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def content(top: Path) -> dict:
        return {
            name: list(x509.load_pem_x509_certificate(data).extensions)[-1] if name.endswith(".crt") else data
            for name, data in files(top).items()
            if not name.endswith(".key")
        }

    numbers = itertools.count()
    configure(THREE[0])
    monkeypatch.setattr(directory, "sync_file", lambda _: None)
    monkeypatch.setattr(directory, "sync_path", lambda _: shutil.copytree(TOP, f"crashes/{next(numbers)}"))
    configure(*arguments.split())
    monkeypatch.setattr(directory, "sync_path", lambda _: None)
    for left in Path("crashes").iterdir():
        configure(*arguments.split(), "--dir", str(left))
        assert content(left) == content(TOP)


def test_a_founder_that_is_written_again_is_the_same_member_but_founds_nothing() -> None:
    configure(*THREE)
    configure("n4=10.0.0.4")
    before = files()
    founder = member("n1")
    shutil.rmtree(TOP / "hosts/n1")
    configure("n1=10.0.0.1")
    assert changed(before) == {
        f"hosts/n1/{name}" for name in ("member.crt", "member.key", "quorumlog.toml", "first-start")
    }
    assert member("n1") == replace(founder, is_joining=True)
    assert {path.parent.name for path in TOP.glob("hosts/*/first-start")} == {"db2.example", "n3"}


def test_a_renewal_replaces_only_certificates_even_expired_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(certificates, "_now", lambda: datetime.now(UTC) - timedelta(days=3600))
        directory.configure(TOP, HOSTS, [], HOST_FILES)
    before = files()

    assert configure("--renew", "n1") == {"n1": "renewed"}
    assert changed(before) == {"hosts/n1/member.crt"}
    assert configure("--renew", *THREE) == {host.name: "renewed" for host in HOSTS}
    assert len(configure("--renew")) == len(changed(before)) == 5
    handshake("n3", "fd00::3", "clients/admin/client", trusted="store-ca.crt")
    assert days_left("hosts/n1/member.crt") == days_left("ca/members-ca.crt") == 53


def test_an_expired_ca_issues_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(certificates, "_now", lambda: datetime.now(UTC) - timedelta(days=4000))
        directory.configure(TOP, HOSTS, [], HOST_FILES)
    assert_one_line(refused("--renew"), 2, "the CA expired")
    assert_one_line(refused("n4=10.0.0.4"), 2, "the CA expired")


@pytest.mark.parametrize(
    "text",
    ["", "a,b", "a:2379", "https://a", "root@a", "10.0.0.256", "224.0.0.1", "n=::", "n=fe80::1%eth0",
     "fd00::1", "../x=a", ".=a", "=a", 'a"b', "a\n", "n\n=a", "*.example", "bücher", "\u212a", "a" * 64],
)  # fmt: skip
def test_a_host_that_would_need_quoting_or_cannot_be_reached_is_refused(text: str) -> None:
    with pytest.raises(ValueError):
        Host.parse(text)


@pytest.mark.sampled(cases=5)
@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        ("", "name the hosts"),
        ("n4=10.0.0.4 n5=10.0.0.4", "same name or address"),
        ("n4=10.0.0.4 n1=10.0.0.9", "use `--move n1=10.0.0.9`"),
        ("--move n3=10.0.0.1", "same name or address"),
        ("--move n9=10.0.0.9", "there is no host 'n9' to move"),
        ("--move n1=10.0.0.8 n3=10.0.0.9", "one NAME=HOST"),
        ("--load-balancer db:2379", "not a host name"),
        ("--renew --metrics", "leave out --renew"),
        ("--client ../x", "not a valid name"),
        ("--renew n1 n9", "known hosts: db2.example=db2.example n1=10.0.0.1"),
        ("--renew n1=10.0.0.9", "there is no host"),
        ("--renew --dir missing", "there is no cluster"),
        ("--client app --dir missing", "there is no cluster"),
        ("n1=10.0.0.1 --dir .", "is not empty"),
    ],
)
def test_a_mistake_changes_nothing(arguments: str, says: str) -> None:
    directory.configure(TOP, HOSTS, [], HOST_FILES)
    assert_one_line(refused(*arguments.split()), 2, says)
    assert not Path("missing").exists()


@pytest.mark.parametrize(
    ("path", "says"),
    [("ca/members-ca.key", "does not belong"), ("hosts/n3/member.crt", "another CA")],
)
def test_a_damaged_or_foreign_file_is_named(path: str, says: str) -> None:
    for top in (TOP, Path("other")):
        directory.configure(top, HOSTS, [], HOST_FILES)
    shutil.copy(Path("other", path), TOP / path)
    assert_one_line(refused("--renew"), 2, path[:-4], says)
    (TOP / path).write_text("damaged")
    assert_one_line(refused("n4=10.0.0.4"), 2, path[:-4], "damaged")


def test_lost_cas_are_not_replaced() -> None:
    directory.configure(TOP, HOSTS, [], HOST_FILES)
    shutil.rmtree(TOP / "ca")
    assert_one_line(refused(*THREE), 2, "has no ca folder")


@pytest.mark.slow
def test_after_a_crash_at_any_sync_each_folder_is_whole_and_a_second_run_finishes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A copy of the directory at each sync is what a killed process would leave."""
    numbers = itertools.count()
    with monkeypatch.context() as patch:
        for name in ("sync_file", "sync_path"):
            patch.setattr(directory, name, lambda _: shutil.copytree(TOP, f"crashes/{next(numbers)}"))
        directory.configure(TOP, HOSTS[:1], [], HOST_FILES)
        directory.renew(TOP, [], [], HOST_FILES)
    whole = files().keys()
    monkeypatch.setattr(directory, "sync_file", lambda _: None)
    monkeypatch.setattr(directory, "sync_path", lambda _: None)

    assert next(numbers) > 20
    for left in Path("crashes").iterdir():
        found = {name: content for name, content in files(left).items() if not name.startswith(".partial")}
        folders = set(map(os.path.dirname, found))
        assert found.keys() == {name for name in whole if os.path.dirname(name) in folders}
        directory.configure(left, HOSTS[:1], [], HOST_FILES)
        assert files(left).keys() == whole and found.items() <= files(left).items()


def test_a_full_disk_leaves_no_key_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: int) -> None:
        raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(directory, "sync_file", fail)
    with pytest.raises(OSError, match="full"):
        directory.configure(TOP, HOSTS, [], HOST_FILES)
    assert not os.listdir(TOP)


def test_runs_at_the_same_time_make_one_cluster() -> None:
    with ThreadPoolExecutor() as threads:
        runs = list(threads.map(lambda host: directory.configure(TOP, [host], [], HOST_FILES), HOSTS))
    assert sum(change.folder.name == "ca" for run in runs for change in run) == 1
    assert len({content for name, content in files().items() if name.endswith("members-ca.crt")}) == 1


@pytest.mark.parametrize("arguments", [["--help"], ["-oOption"], ["a", "b"]])
def test_the_script_takes_only_a_host(arguments: list[str]) -> None:
    done = subprocess.run([ROOT / "deploy/install.sh", *arguments], capture_output=True, text=True)
    assert done.returncode == 1 and "usage" in done.stderr


def restore(*hosts: str) -> Outcome:
    outcome = quorumlog("configure", "--restore", "backup.snap", *hosts)
    assert outcome.status == 0, outcome
    return outcome


def test_a_restore_keeps_edits_and_clients_while_hosts_swap_addresses(tmp_path: Path) -> None:
    backup = snapshot_file(tmp_path, ack_policy="--require zone:2", labels='{"gone": {"zone": "a"}}')
    configure("n1=10.0.0.1", "n2=10.0.0.2", "--client", "app")
    configure("n3=10.0.0.3")
    edit("hosts/n1/quorumlog.toml", '"1h"', '"9h"')
    before = files()

    said = restore("n1=10.0.0.2", "n2=10.0.0.7").stderr

    assert "quorumlog ack set --require zone:2" in said and "ack labels NAME zone=a" in said
    assert not [name for name in changed(before) if re.search(r"client\.|\.key|-ca\.", name)]
    configs = [member(name) for name in ("n1", "n2", "n3")]
    assert all(each.is_joining and each.members.keys() == {c.node_id for c in configs} for each in configs)
    assert '"9h"' in text_of("hosts/n1/quorumlog.toml")
    assert re.findall(r"0\.(\d):2379", text_of("clients/app/env")) == ["2", "7", "3"]
    handshake("n2", "10.0.0.7", "clients/app/client", trusted="store-ca.crt")
    assert {path.read_bytes() for path in TOP.glob("hosts/*/backup.snap")} == {backup.read_bytes()}
    [first] = {path.read_text() for path in TOP.glob("hosts/*/first-start")}
    restore()
    assert int(text_of("hosts/n3/first-start").split()[1]) > int(first.split()[1])


@pytest.mark.parametrize(
    "arguments",
    [
        "--restore backup.snap n1=10.0.0.9",
        "--move n1=10.0.0.9",
        "--restore backup.snap n1=10.0.0.9 n2=10.0.0.2 n4=10.0.0.4 --client app",
    ],
)
def test_edited_ports_are_kept(tmp_path: Path, arguments: str) -> None:
    snapshot_file(tmp_path)
    configure("n1=10.0.0.1", "n2=10.0.0.2", "n3=10.0.0.3")
    for path in [*TOP.glob("hosts/*/quorumlog.toml"), *TOP.glob("clients/*/env")]:
        text = re.sub(r"(10\.0\.0\.([12])):\d?(\d{4})", r"\1:\2\3", path.read_text())
        path.write_text(text.replace("'", '"'))

    said = quorumlog("configure", *arguments.split()).stderr

    last = "4" if "n4" in arguments else "3"
    assert ("--peer-urls https://10.0.0.9:12380" in said) == ("--move" in arguments)
    for path in TOP.glob("hosts/*/quorumlog.toml"):
        settings = tomllib.loads(path.read_text())
        assert f"{settings['name']}={settings['initial-advertise-peer-urls']}" in settings["initial-cluster"]
        peers = {each.rpartition(".")[2] for each in settings["initial-cluster"]}
        assert peers == {"9:12380", "2:22380", f"{last}:2380"}
    for path in TOP.glob("clients/*/env"):
        endpoints = re.findall(r"10\.0\.0\.(\d:\d+)", path.read_text())
        assert endpoints[:3] == ["9:12379", "2:22379", f"{last}:2379"]
        assert endpoints[3:] == ["9:16789", "2:26789", f"{last}:36789"]


def test_only_a_members_own_url_gives_its_port() -> None:
    configure("n1=10.0.0.1", "db2.example")
    for path in "hosts/n1/quorumlog.toml", "hosts/db2.example/quorumlog.toml":
        edit(path, '(listen-coordinator-urls = ")(.*):36789', r"\1https://127.0.0.1:8000, \2:9000")
        edit(path, 'advertise-client-urls = ".*"', 'advertise-client-urls = ["https://lb.example:443"]')
    edit("clients/admin/env", ",https", ", https")
    configure("n3=10.0.0.3", "--client", "app")
    assert re.findall(r":(\d+)[,']", text_of("clients/app/env")) == [*["2379"] * 3, "9000", "9000", "36789"]
    assert "10.0.0.3:2379" in text_of("clients/admin/env")


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize("later", ["--renew", "--renew n3", "--move n1=10.0.0.9", "--metrics"])
def test_no_later_change_of_a_host_carries_a_restore(tmp_path: Path, later: str) -> None:
    snapshot_file(tmp_path)
    restore(*THREE)
    configure("--client", "app")
    assert len([*TOP.glob("hosts/*/first-start")]) == 3
    assert "no longer restore" in quorumlog("configure", *later.split()).stderr
    assert not [*TOP.glob("hosts/*/first-start"), *TOP.glob("hosts/*/backup.snap")]


def test_a_restore_with_new_names_lists_all_hosts(tmp_path: Path) -> None:
    snapshot_file(tmp_path)
    configure("10.0.0.1", "10.0.0.2")
    assert_one_line(refused("--restore", "backup.snap", "10.0.0.3"), 2, "list all hosts")
    restore("10.0.0.3", "10.0.0.4")
    assert sorted(os.listdir(TOP / "hosts")) == ["10.0.0.3", "10.0.0.4"]
    assert len(os.listdir(TOP / "former-hosts")) == len(member("10.0.0.3").members) == 2
    configure("10.0.0.5")
    assert len(member("10.0.0.5").members) == 3 and not (TOP / "hosts/10.0.0.5/first-start").exists()


def test_a_restore_without_the_directory_makes_new_cas_and_founds_nothing(tmp_path: Path) -> None:
    snapshot_file(tmp_path)
    assert_one_line(refused("--restore", "backup.snap"), 2, "there is no cluster")
    assert "the CAs are new" in restore(*THREE).stderr
    assert member("n1").is_joining and len(text_of("hosts/n1/first-start").split()) == 2


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        ("missing", "cannot read"),
        ("cut", "not a usable snapshot"),
        (".", "snapshot save"),
        ("later/backup.snap", "Set the clock"),
        ("backup.snap n1=[fd00::3]", "same name or address"),
        ("backup.snap --renew", "leave out"),
    ],
)
def test_a_bad_restore_changes_nothing(tmp_path: Path, arguments: str, says: str) -> None:
    Path("cut").write_bytes(snapshot_file(tmp_path).read_bytes()[:-1])
    Path("later").mkdir()
    snapshot_file(tmp_path / "later", time_ms=int(time.time() + 3600) * 1000)
    configure(*THREE)
    assert_one_line(refused("--restore", *arguments.split()), 2, says)


@pytest.mark.parametrize(("age_s", "ssh_status", "is_sent"), [(0, 0, True), (0, 1, True), (86_401, 0, False)])
def test_the_script_sends_a_fresh_first_start_until_it_succeeds(
    age_s: int, ssh_status: int, is_sent: bool
) -> None:
    configure(*THREE)
    (first_start := TOP / "hosts/n1/first-start").write_text(f"{int(time.time() - age_s) * 10**6}\r\n")
    Path("ssh").write_text(f"#!/bin/sh\ntar -tf -\nexit {ssh_status}\n")
    Path("ssh").chmod(0o700)
    variables = {"PATH": f"{Path.cwd()}:{os.environ['PATH']}"}
    done = subprocess.run(
        [TOP / "hosts/n1/install.sh", "host"], capture_output=True, text=True, env=variables
    )
    assert (done.returncode, "first-start" in done.stdout) == (ssh_status, is_sent)
    assert first_start.exists() == bool(ssh_status) and ("over a day old" in done.stderr) != is_sent


def test_a_renewal_replaces_the_script_that_would_found_a_cluster_again() -> None:
    configure(*THREE)
    edit("ca/cluster.json", r',\s*"created_us": \d+', "")
    (TOP / "hosts/n1/install.sh").write_text("an earlier script")
    configure("--renew")
    assert text_of("hosts/n1/install.sh") == (ROOT / "deploy/install.sh").read_text()
