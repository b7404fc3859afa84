"""The settings of `serve`: where each value comes from, and all errors in one message."""

import re
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from kvstore.tasks.auto_compaction import AutoCompaction
from quorumlog_cli.commands.tx.options import COORDINATOR_VARIABLE, TOKEN_VARIABLE
from quorumlog_cli.console.arguments import ENDPOINTS_VARIABLE
from quorumlog_server.environment import unknown_variables
from quorumlog_server.ids import cluster_id, member_id
from quorumlog_server.member.ports import LEADER_ACK_STATEMENT
from quorumlog_server.settings.addresses import TlsFiles
from quorumlog_server.settings.flags import OPTIONS
from raft import ConfigError, DataDirectory, InitialMember
from tests.server.settings import (
    CERTIFICATE,
    CLIENTS_TOO,
    N1,
    N2,
    N3,
    PEERS,
    faults,
    new_member,
    settings,
    use,
)
from tests.support.ports import free_port
from tests.support.saved_text import SAVED

THREE = ["--name", "n1", "--initial-cluster", f"n1={N1},n2={N2},n3={N3}", "--listen-peer-urls", N1]


def test_the_defaults_are_etcds() -> None:
    config = settings()
    assert config.name == "default" and config.data_dir == "default.quorumlog"
    assert config.listen_client_urls == config.advertise_client_urls == ("http://localhost:2379",)
    assert config.listen_peer_urls == ("http://localhost:2380",)
    assert (config.heartbeat_interval_ms, config.election_timeout_ms) == (100, 1000)
    assert (config.max_request_bytes, config.max_txn_ops) == (1572864, 128)
    [(node_id, member)] = config.members.items()
    assert node_id == config.node_id and member == ("default", ("http://localhost:2380",))
    assert not config.is_cluster_given and not config.is_joining
    assert config.strict_reconfig_check and config.learners_max == 1


def test_a_given_size_of_the_log_is_always_kept() -> None:
    assert (settings().log_bytes_min, settings().log_bytes_max) == (128 << 20, 512 << 20)
    given = settings(f"--log-bytes-max={512 << 20}")
    assert given.log_bytes_min == given.log_bytes_max == 512 << 20


def test_a_member_for_fault_tests_keeps_the_whole_log_for_their_check() -> None:
    assert settings("--enable-fault-injection").log_bytes_min == 512 << 20


def test_the_limit_of_a_disk_that_hangs_is_in_seconds() -> None:
    assert settings().log_stall_exit_s == 20
    assert settings("--log-stall-exit", "3").log_stall_exit_s == 3
    assert faults("--log-stall-exit", "0") == ["--log-stall-exit '0': must be a whole number from 1 to 3600"]


def test_the_target_number_of_voters() -> None:
    assert (settings().target_voters, settings().dead_voter_timeout_s) == (0, 10)
    config = settings(*THREE, "--target-voters=3", "--dead-voter-timeout=5m")
    assert (config.target_voters, config.dead_voter_timeout_s, config.warnings) == (3, 300, ())
    assert faults("--target-voters=2") == ["--target-voters '2': must be a whole number from 3 to 255"]
    four = f"--initial-cluster=n1={N1},n2={N2},n3={N3},n4=http://localhost:4"
    [warning] = settings(*THREE, four, "--target-voters=3").warnings
    assert "lists 4 members" in warning


def test_a_successor_may_be_listed_at_the_address_of_its_predecessor() -> None:
    successor = [*THREE, "--listen-peer-urls=http://localhost:4", "--auto-join"]
    assert "--initial-cluster lists n1 at" in faults(*successor)[0]
    assert not settings(*successor, "--target-voters=3").node_id
    assert settings(*THREE, "--auto-join", "--target-voters=3").node_id == settings(*THREE).node_id


def test_labels_are_told_in_the_order_of_their_names() -> None:
    assert settings().labels is None
    assert settings("--labels", "zone=dr, rack=7").labels == (("rack", "7"), ("zone", "dr"))
    for wrong in ("zone", "zone=", "=dr", "zone=d r", "zone=a,zone=b", "z=" + "a" * 64):
        [fault] = faults("--labels", wrong)
        assert fault.startswith(f"--labels {wrong!r}: "), fault


@pytest.mark.slow
def test_leader_only_acks_need_a_flag_that_explains_them() -> None:
    assert not settings().allows_leader_ack
    config = settings("--unsafe-allow-leader-ack", "--max-unreplicated-entries", "7")
    assert config.allows_leader_ack and config.unreplicated_entries_max == 7
    command = [sys.executable, "-m", "quorumlog", "serve", "--help"]
    told = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert " ".join(LEADER_ACK_STATEMENT.split()) in " ".join(told.split())


def test_switches_are_given_as_to_etcd() -> None:
    assert not settings("--strict-reconfig-check=false", "--insecure").strict_reconfig_check
    assert settings("--strict-reconfig-check", "--name", "n1").strict_reconfig_check
    assert not settings(env={"QUORUMLOG_STRICT_RECONFIG_CHECK": "false"}).strict_reconfig_check


def test_faults_are_injected_only_where_that_was_asked_for() -> None:
    assert not settings().is_fault_injection_enabled
    assert settings("--enable-fault-injection").is_fault_injection_enabled
    assert settings(env={"QUORUMLOG_ENABLE_FAULT_INJECTION": "true"}).is_fault_injection_enabled
    assert faults("--enable-fault-injection=maybe") == [
        "--enable-fault-injection 'maybe': must be true or false"
    ]


def test_a_member_that_was_added_is_told_of_all_others() -> None:
    config = settings(*THREE, "--initial-cluster-state", "existing", "--max-learners", "3")
    assert config.is_joining and config.learners_max == 3
    assert config.advertise_peer_urls == (N1,)
    assert {member.peer_urls for member in config.members.values()} == {(N1,), (N2,), (N3,)}


def test_every_member_computes_the_same_ids() -> None:
    configs = [
        settings("--name", name, "--initial-cluster", cluster, "--listen-peer-urls", url)
        for name, url in (("n1", N1), ("n2", N2), ("n3", N3))
        for cluster in (f"n1={N1},n2={N2},n3={N3}", f"n3={N3},n1 = {N1}/, n2={N2}")
    ]
    assert len({config.cluster_id for config in configs}) == 1
    assert len({frozenset(config.members) for config in configs}) == 1
    assert len({config.node_id for config in configs}) == 3
    other = settings(*THREE, "--initial-cluster-token", "another")
    assert other.cluster_id != configs[0].cluster_id and other.node_id != configs[0].node_id


def test_ids_are_as_they_always_were() -> None:
    """Data directories contain these ids. With another formula, no member could start again."""
    assert member_id((N2, N1), "token") == member_id((N1, N2), "token") == 0x503B9C554C0E5EA9
    assert cluster_id([2, 1]) == cluster_id([1, 2]) == 0x869B3BADFBF1D6B7


def test_a_flag_goes_before_a_variable_and_that_before_the_file(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('name = "file"\nmax-txn-ops = 7\nheartbeat-interval = 20\n')
    env = {"QUORUMLOG_NAME": "variable", "QUORUMLOG_MAX_TXN_OPS": "8", "QUORUMLOG_ENDPOINTS": "x"}
    config = settings("--config-file", str(file), "--name", "flag", env=env)
    assert (config.name, config.max_txn_ops, config.heartbeat_interval_ms) == ("flag", 8, 20)
    env["QUORUMLOG_CONFIG_FILE"] = str(file)
    assert settings(env=env).name == "variable"
    assert settings(env={"QUORUMLOG_CONFIG_FILE": str(file)}).max_txn_ops == 7


def test_an_empty_variable_is_not_set(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text("max-txn-ops = 7\n")
    for nothing in ("", " ", "\r"):
        config = settings("--config-file", str(file), env={option.env: nothing for option in OPTIONS})
        assert config == settings("--config-file", str(file))
        assert settings(env={"QUORUMLOG_CONFIG_FILE": nothing}) == settings()
    assert settings(env={"QUORUMLOG_CONFIG_FILE": f'"{file}"\r'}).max_txn_ops == 7


@pytest.mark.sampled(cases=6)
@pytest.mark.parametrize(
    ("stray", "reason"),
    [
        ("{}\r", "a control character"),
        ("a\t{}", "a control character"),
        (" {}", "leading or trailing whitespace"),
        ("{}\u00a0", "leading or trailing whitespace"),
        ('"{}"', "quotes around it"),
    ],
)
@pytest.mark.parametrize("setting", ["name", "data-dir", "initial-cluster-token", "coordinator-token-file"])
def test_stray_characters_in_the_settings_of_a_new_member_are_refused(
    tmp_path: Path, setting: str, stray: str, reason: str
) -> None:
    text = stray.format(tmp_path / "d" if setting == "data-dir" else "n1")
    variable = {f"QUORUMLOG_{setting.upper().replace('-', '_')}": text}
    given = ("--data-dir", str(tmp_path / "e")) if setting != "data-dir" else ()
    assert faults(*given, env=variable) == faults(*given, f"--{setting}", text)
    assert faults(*given, env=variable) == [f"--{setting} {text!r} has {reason}"]


def test_an_existing_member_keeps_settings_with_stray_characters(tmp_path: Path) -> None:
    env = {"QUORUMLOG_DATA_DIR": f"{tmp_path}/d\r", "QUORUMLOG_INITIAL_CLUSTER_TOKEN": "t\r"}
    DataDirectory.open(
        env["QUORUMLOG_DATA_DIR"], cluster_id=1, node_id=1, members={1: InitialMember("a", (N1,))}
    ).close()
    config = settings(env=env)
    assert config.data_dir == env["QUORUMLOG_DATA_DIR"]
    assert config.node_id == member_id(config.advertise_peer_urls, "t\r")
    assert [warning.split()[0] for warning in config.warnings] == ["--data-dir", "--initial-cluster-token"]


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("path", ["~", "~/d", "~me/d", "$HOME/d", "${HOME}/d", "$STATE_DIRECTORY"])
def test_a_data_directory_that_no_shell_has_expanded_stays_and_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("c.toml").write_text(f'data-dir = "{path}"')
    Path("c.yaml").write_text(f'data-dir: "{path}"')
    found = [
        settings(f"--data-dir={path}"),
        settings(env={"QUORUMLOG_DATA_DIR": path}),
        settings(env={"ETCD_DATA_DIR": path}),
        settings("--config-file", "c.toml"),
        settings("--config-file", "c.yaml"),
        new_member(f"--data-dir={path}"),
    ]
    use(path)
    for config in (*found, settings(f"--data-dir={path}")):
        (warning,) = config.warnings
        assert config.data_dir == path
        assert f"is not expanded: it means '{tmp_path}/{path}'" in warning


@pytest.mark.parametrize("path", ["./~/d", "/srv/$HOME", "d~"])
def test_other_tildes_and_dollars_in_a_data_directory_are_not_reported(path: str) -> None:
    assert settings(f"--data-dir={path}").warnings == ()


def test_a_mistyped_variable_is_reported_with_a_suggestion() -> None:
    def told(*names: str) -> list[str]:
        return [
            warning.partition("variable ")[2] for warning in settings(env=dict.fromkeys(names, "7")).warnings
        ]

    tail = "is unknown and has no effect"
    assert told("QUORUMLOG_INITIAL_CLUSTR", "\ufeffQUORUMLOG_MAX_TXN_OPS", "quorumlog_max_learners") == [
        f"'QUORUMLOG_INITIAL_CLUSTR' {tail}: did you mean QUORUMLOG_INITIAL_CLUSTER?",
        f"'quorumlog_max_learners' {tail}: did you mean QUORUMLOG_MAX_LEARNERS?",
        f"'\\ufeffQUORUMLOG_MAX_TXN_OPS' {tail}: did you mean QUORUMLOG_MAX_TXN_OPS?",
    ]
    assert told("QUORUMLOG_QQQQ") == [f"'QUORUMLOG_QQQQ' {tail}"]


def test_the_variable_of_a_removed_switch_is_refused() -> None:
    [fault] = faults(env={"QUORUMLOG_UPGRADE_FINISHED": "false"})
    assert fault.startswith("QUORUMLOG_UPGRADE_FINISHED: this setting was removed")


def test_variables_of_others_are_no_mistake() -> None:
    kubernetes = ("SERVICE_HOST", "SERVICE_PORT_CLIENT", "PORT", "PORT_2379_TCP_ADDR", "PEERS_PORT_2380_TCP")
    script = (Path(__file__).parents[2] / "cluster.sh").read_text(encoding="utf-8")
    names = {f"QUORUMLOG_{name}" for name in kubernetes} | set(re.findall(r"QUORUMLOG_[A-Z_]+", script))
    names |= {ENDPOINTS_VARIABLE, COORDINATOR_VARIABLE, TOKEN_VARIABLE, "QUORUMLOG_CONFIG_FILE", "PATH"}
    assert not list(unknown_variables(dict.fromkeys(names, ""), {option.env for option in OPTIONS}))


def test_a_file_may_use_lists_and_switches(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('insecure = true\nlisten-client-urls = ["http://10.0.0.1:1", "http://127.0.0.1:1"]\n')
    assert settings("--config-file", str(file)).listen_client_urls == (
        "http://10.0.0.1:1",
        "http://127.0.0.1:1",
    )


FILE = """name = "n1"
data-dir = "n1 é"
listen-client-urls = [
  "http://127.0.0.1:1",
  "http://127.0.0.1:2",
]
heartbeat-interval = 20
"""


@pytest.mark.sampled(cases=4)
@pytest.mark.parametrize("save", SAVED.values(), ids=SAVED)
def test_a_file_is_the_same_however_it_was_saved(tmp_path: Path, save: Callable[[str], bytes]) -> None:
    for name, data in (("clean", FILE.encode()), ("saved", save(FILE.replace(" =", "\u00a0=")))):
        (tmp_path / name).write_bytes(data)
    clean, saved = (settings("--config-file", str(tmp_path / name)) for name in ("clean", "saved"))
    assert clean == saved and saved.data_dir == "n1 é"


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("a = " + "[" * 5000, "nested too deeply"),
        ("a = " + "{a = " * 5000, "nested too deeply"),
        ("a" + '.a."b"' * 500 + " = 1", "nested too deeply"),
        ("name:\n" + "- " * 5000, "not YAML"),
        ("#" * (2**20 + 1), "too large"),
    ],
    ids=["arrays", "tables", "dotted key", "YAML", "size"],
)
def test_an_oversized_or_deeply_nested_file_is_a_fault(tmp_path: Path, text: str, reason: str) -> None:
    file = tmp_path / "settings"
    file.write_text(text)
    (fault,) = faults("--config-file", str(file))
    assert reason in fault


def test_a_mistyped_key_in_a_file_gets_a_suggestion(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text('data_dir = "d"\n')
    (fault,) = faults("--config-file", str(file))
    assert fault.endswith("unknown setting data_dir: did you mean 'data-dir'?")


def test_typographic_quotes_in_a_file_are_named(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text("max-txn-ops = 7\nname = “n1”\n", encoding="utf-8")
    (fault,) = faults("--config-file", str(file))
    assert "line 2" in fault and fault.endswith('did you mean "n1"?')


@pytest.mark.sampled(cases=2)
@pytest.mark.parametrize(
    ("flag", "typed", "clean"),
    [
        ("--log-level", "INFO", "info"),
        ("--initial-cluster-state", "New", "new"),
        ("--auto-compaction-mode", "Periodic", "periodic"),
        ("--auto-compaction-retention", "2 H", "2"),
        ("--corrupt-check-time", "1 h", "60m"),
        ("--corrupt-check-time", "0S", "0"),
        ("--coordinator-retention", "2d", "48h"),
        ("--heartbeat-interval", "20 ms", "20"),
        ("--election-timeout", "2s", "2000"),
        ("--log-stall-exit", "1m", "60"),
        ("--max-txn-ops", "7\r", "7"),
        ("--listen-client-urls", "HTTP://127.0.0.1:1,", "http://127.0.0.1:1"),
        ("--listen-coordinator-urls", "NONE", "none"),
        ("--labels", "zone = dr, rack=7,", "zone=dr,rack=7"),
        ("--insecure", "True ", "true"),
    ],
)
def test_settings_as_people_type_them(flag: str, typed: str, clean: str) -> None:
    assert settings(f"{flag}={typed}") == settings(f"{flag}={clean}")
    variable = "QUORUMLOG_" + flag[2:].upper().replace("-", "_")
    assert settings(env={variable: f'"{typed}"\r'}) == settings(f"{flag}={clean}")


def test_a_duration_needs_a_unit() -> None:
    assert faults("--coordinator-retention", "24") == [
        "--coordinator-retention: '24' has no unit: write e.g. 24s, 24m or 24h"
    ]


def test_participants_are_of_no_use_without_transactions() -> None:
    elsewhere = ("--listen-client-urls", "http://127.0.0.1:1", "--participant-allow", "127.0.0.1")
    (warning,) = settings(*elsewhere).warnings
    assert warning.startswith("--participant-allow has no effect")
    assert not settings(*elsewhere, "--listen-coordinator-urls", "http://127.0.0.1:2").warnings
    assert not settings("--participant-allow", "127.0.0.1").warnings


def test_with_client_certificates_any_address_is_allowed() -> None:
    urls = ("https://10.0.0.1:1", "HTTPS://0.0.0.0:2", "http://127.0.0.1:1")
    advertised = ("--advertise-client-urls", "https://n1.example.org:1")
    config = settings("--listen-client-urls", ",".join(urls), *advertised, *CLIENTS_TOO)
    assert config.listen_client_urls == ("https://10.0.0.1:1", "https://0.0.0.0:2", "http://127.0.0.1:1")
    assert config.advertise_client_urls == ("https://n1.example.org:1",)
    assert config.client_tls == TlsFiles("c", "k", "ca")
    assert config.warnings == ("no TLS at http://127.0.0.1:1: certificates apply only to https URLs",)
    assert settings(*CERTIFICATE).client_tls is None


def test_tls_between_members_changes_no_id() -> None:
    plain = settings(*THREE)
    secure = settings(*(word.replace("http:", "https:") for word in THREE), *PEERS)
    assert (secure.peer_tls, plain.peer_tls) == (TlsFiles("c", "k", "ca"), None)
    assert (secure.cluster_id, secure.members) == (plain.cluster_id, plain.members)
    assert secure.listen_peer_urls == secure.advertise_peer_urls == (N1,)
    anywhere = ("--listen-peer-urls", "https://10.0.0.1:1", *PEERS)
    assert settings(*anywhere).listen_peer_urls == ("http://10.0.0.1:1",)
    (warning,) = settings(*PEERS).warnings
    assert "no TLS between members" in warning


@pytest.mark.sampled(cases=3)
@pytest.mark.parametrize("host", ["10.0.0.{}", "[fd00::{}]", "n{}.example.org"])
@pytest.mark.parametrize("scheme", ["http", "https"])
def test_a_directory_is_made_without_the_certificates_and_ports_of_its_member(scheme: str, host: str) -> None:
    three = ",".join(f"n{i}={scheme}://{host.format(i)}:2380" for i in (1, 2, 3))
    own = f"{scheme}://{host.format(2)}:2380"
    served = settings(
        *("--name", "n2", "--initial-cluster", three, "--initial-advertise-peer-urls", own),
        *("--listen-peer-urls", own, "--insecure"),
        *(PEERS if scheme == "https" else ()),
    )
    made = new_member("--name", "n2", "--initial-cluster", three)
    assert (made.node_id, made.members) == (served.node_id, served.members)
    assert made == new_member(
        "--name", "n2", "--initial-cluster", three, "--initial-advertise-peer-urls", own
    )


def test_a_directory_for_a_cluster_that_could_not_start_is_refused() -> None:
    with pytest.raises(ConfigError, match="some peer URLs are https and some http"):
        new_member("--name", "n1", "--initial-cluster", "n1=https://10.0.0.1:2380,n2=http://10.0.0.2:2380")
    with pytest.raises(ConfigError, match="has no member called n3"):
        new_member("--name", "n3", "--initial-cluster", "n1=http://10.0.0.1:2380")


def test_all_errors_are_reported_at_once(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    file.write_text("nmae = 'x'\ninsecure = { a = 1 }\n")
    found = faults(
        *("--config-file", str(file), "--name", "a,b", "--listen-client-urls", "127.0.0.1:1"),
        *("--listen-peer-urls", "https://127.0.0.1:2", "--heartbeat-interval", "1"),
        *("--election-timeout", "99999", "--max-request-bytes", "many", "--log-level", "loud"),
        *("--initial-cluster-state", "old", "--initial-cluster", "x"),
        *("--strict-reconfig-check=maybe", "--max-learners", "0"),
    )
    text = "\n".join(found)
    for part in (
        "unknown setting nmae",
        "insecure must be",
        "--name 'a,b'",
        "--listen-client-urls: bad URL '127.0.0.1:1'",
        "https peer URLs need --peer-cert-file, --peer-key-file and --peer-trusted-ca-file",
        "--heartbeat-interval '1': must be a whole number from 10",
        "--election-timeout '99999'",
        "--max-request-bytes 'many'",
        "--log-level 'loud'",
        "--initial-cluster-state 'old': must be new or existing",
        "--strict-reconfig-check 'maybe': must be true or false",
        "--max-learners '0': must be a whole number from 1",
        "'x' is not NAME=URL",
    ):
        assert part in text
    assert all("\n" not in fault for fault in found)


@pytest.mark.sampled(cases=12)
@pytest.mark.parametrize(
    ("args", "text"),
    [
        (["--listen-client-urls", "http://0.0.0.0:2379"], "not on loopback"),
        (["--listen-peer-urls", "http://10.1.2.3:2380"], "not on loopback"),
        (["--listen-client-urls", "http://example.org:2379"], "not on loopback"),
        (["--insecure", "--listen-client-urls", "http://[::]:2379"], "--advertise-client-urls is required"),
        (
            ["--listen-client-urls", "https://127.0.0.1:1", "--key-file", "k"],
            "needs --cert-file and --key-file",
        ),
        (["--listen-metrics-urls", "https://127.0.0.1:1"], "needs --cert-file and --key-file"),
        (["--client-cert-auth"], "--client-cert-auth needs --trusted-ca-file"),
        (["--listen-peer-urls", "https://127.0.0.1:1"], "https peer URLs need --peer-cert-file"),
        (
            [*THREE, "--listen-peer-urls", "https://127.0.0.1:2380", *PEERS],
            "some peer URLs are https and some http",
        ),
        (["--listen-client-urls", "https://10.0.0.1:1", *CERTIFICATE], "certificates are required only"),
        (["--listen-client-urls", "http://10.0.0.1:1", *CLIENTS_TOO], "certificates are required only"),
        (["--listen-client-urls", " , "], "--listen-client-urls is empty"),
        (["--election-timeout", "400"], "at least 5 times"),
        (["--initial-cluster", "other=http://localhost:2380"], "no member called default"),
        (["--name", "n1", "--initial-cluster", f"n1={N1}"], "--initial-advertise-peer-urls is"),
        ([*THREE, "--initial-cluster", f"n1={N1},n2={N1}"], "is listed twice"),
        (["--config-file", "/nonexistent.toml"], "No such file"),
        (["--max-request-bytes", "99999999"], "--max-request-bytes"),
        (["--max-txn-ops", "-1"], "--max-txn-ops"),
        (["--log-bytes-max", "1000"], "--log-bytes-max"),
        (["--log-segment-bytes", "2147483648"], "--log-segment-bytes"),
        (["--state-flush-bytes", "0"], "--state-flush-bytes"),
        (["--snapshot-bytes-per-second", "fast"], "--snapshot-bytes-per-second"),
        (["--auto-compaction-mode", "daily"], "--auto-compaction-mode 'daily': must be periodic or revision"),
        (["--auto-compaction-retention", "soon"], "--auto-compaction-retention 'soon': must be hours, or"),
        (["--auto-compaction-retention", "-1"], "--auto-compaction-retention '-1'"),
        (["--auto-compaction-retention", "10ms"], "--auto-compaction-retention '10ms'"),
        (
            ["--auto-compaction-mode", "revision", "--auto-compaction-retention", "1h"],
            "--auto-compaction-retention '1h': must be a number of revisions",
        ),
    ],
)
def test_an_error_names_its_setting(args: list[str], text: str) -> None:
    assert any(text in fault for fault in faults(*args))


def test_other_addresses_are_taken_if_that_is_asked_for() -> None:
    config = settings(
        *("--insecure", "--listen-client-urls", "http://0.0.0.0:2379"),
        *("--advertise-client-urls", "http://db1.example.org:2379"),
    )
    assert config.advertise_client_urls == ("http://db1.example.org:2379",)


@pytest.mark.parametrize(
    ("mode", "retention", "expected"),
    [
        ("periodic", "0", None),
        ("revision", "0", None),
        ("periodic", "2", AutoCompaction("periodic", 7200)),
        ("periodic", "1h30m", AutoCompaction("periodic", 5400)),
        ("periodic", "1.5m", AutoCompaction("periodic", 90)),
        ("revision", "1000", AutoCompaction("revision", 1000)),
    ],
)
def test_auto_compaction(mode: str, retention: str, expected: AutoCompaction | None) -> None:
    args = ("--auto-compaction-mode", mode, "--auto-compaction-retention", retention)
    assert settings(*args).auto_compaction == expected


def test_a_member_may_have_several_urls() -> None:
    config = settings(
        *("--name", "n1", "--initial-cluster", f"n1={N1},n2={N3},n1={N2}"),
        *("--initial-advertise-peer-urls", f"{N2},{N1}"),
    )
    assert config.members[config.node_id].peer_urls == (N1, N2)


@pytest.mark.slow
def test_every_setting_is_in_the_help() -> None:
    done = run_serve("--help")
    assert done.returncode == 0 and not done.stderr
    for option in OPTIONS:
        assert f"--{option.name} " in done.stdout.replace("\n", " ")


# The process --------------------------------------------------------------------------------------


def run_serve(*args: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "quorumlog", "serve", *args]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.slow
def test_bad_settings_end_with_status_2_and_a_line_each(tmp_path: Path) -> None:
    done = run_serve("--data-dir", str(tmp_path / "d"), "--log-level", "loud", "--max-txn-ops", "0")
    lines = done.stderr.splitlines()
    assert done.returncode == 2 and len(lines) == 2
    assert all(line.startswith("quorumlog serve: --") for line in lines)
    assert not (tmp_path / "d").exists()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["client", "peer"])
def test_a_taken_port_ends_with_status_1_and_its_address(tmp_path: Path, kind: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        busy, idle = (f"http://127.0.0.1:{port}" for port in (taken.getsockname()[1], free_port()))
        urls = {"client": (busy, idle), "peer": (idle, busy)}[kind]
        done = run_serve(
            *("--data-dir", str(tmp_path / "d"), "--listen-client-urls", urls[0]),
            *("--listen-peer-urls", urls[1]),
        )
    assert done.returncode == 1
    *_, line = done.stderr.splitlines()
    assert busy.removeprefix("http://") in line
    assert line.endswith(f": another process listens there. Choose another port with --listen-{kind}-urls")


def test_anonymous_requests_are_allowed_only_by_name() -> None:
    assert settings().auth_allow_anonymous == ()
    allowed = settings("--auth-allow-anonymous=lease-renewal, member-list").auth_allow_anonymous
    assert allowed == ("lease-renewal", "member-list")
    assert faults("--auth-allow-anonymous=all") == [
        "--auth-allow-anonymous 'all': must be one of lease-renewal, member-list"
    ]
