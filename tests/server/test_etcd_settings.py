"""etcd's flags, variables and YAML file configure a member."""

import asyncio
import re
import subprocess
from dataclasses import replace
from pathlib import Path
from ssl import TLSVersion

import pytest

from kvstore.server.ports.grpc_server import GrpcServerSettings
from kvstore.tasks.auto_compaction import AutoCompaction
from ngrpc.tls.restrictions import Restrictions
from quorumlog_cli.main import build_parser
from quorumlog_server.member.data_directory import open_directory
from quorumlog_server.migrations import MARKER_NAME
from quorumlog_server.settings.addresses import TlsFiles
from quorumlog_server.settings.etcd.flags import FLAGS, Implemented, NoEffect, Refused, variable_name
from quorumlog_server.settings.flags import OPTIONS, ServeConfig, load
from tests.server.settings import (
    CLIENTS_TOO,
    N1,
    N2,
    N3,
    PEERS,
    faults,
    in_empty_directory,
    new_member,
    settings,
    use,
)
from tests.support.cluster.cluster import command_of

__all__ = ["in_empty_directory"]

OWN = {option.name: option for option in OPTIONS}
CLUSTER = "e1=https://10.0.0.1:2380,e2=https://10.0.0.2:2380,e3=https://10.0.0.3:2380"
COMMON = {
    "name": "e1",
    "data-dir": "data",
    "listen-client-urls": "https://127.0.0.1:2379,https://10.0.0.1:2379",
    "advertise-client-urls": "https://10.0.0.1:2379",
    "listen-peer-urls": "https://10.0.0.1:2380",
    "initial-advertise-peer-urls": "https://10.0.0.1:2380",
    "initial-cluster": CLUSTER,
}
TLS = {"cert-file": "c", "key-file": "k", "trusted-ca-file": "ca", "client-cert-auth": "true"}
MEMBER = COMMON | TLS | {f"peer-{name}": value for name, value in TLS.items()}
VARIABLES = {
    "ETCD_NAME": "n1",
    "ETCD_DATA_DIR": "from-variables",
    "ETCD_LISTEN_CLIENT_URLS": "http://127.0.0.1:1",
    "ETCD_LISTEN_PEER_URLS": N1,
    "ETCD_INITIAL_CLUSTER": f"n1={N1},n2={N2},n3={N3}",
}
HTTPS_CLIENTS = ["--listen-client-urls", "https://127.0.0.1:2379", *CLIENTS_TOO]
HTTPS_PEERS = ["--listen-peer-urls", "https://127.0.0.1:2380", *PEERS]


def as_flags(values: dict[str, str], dashes: str = "--") -> list[str]:
    return [f"{dashes}{name}={value}" for name, value in values.items()]


def quiet(config: ServeConfig) -> ServeConfig:
    return replace(config, warnings=())


def from_yaml(text: str, *args: str, name: str = "etcd.conf.yml") -> ServeConfig:
    Path(name).write_text(text)
    return settings("--config-file", name, *args)


def start(config: ServeConfig) -> None:
    """Do to the data directory what a start does."""
    directory = asyncio.run(open_directory(config, asyncio.Event()))
    assert directory is not None
    directory.close()


# The table ---------------------------------------------------------------------------------------------


def test_every_flag_in_the_help_of_etcd_has_a_treatment() -> None:
    done = subprocess.run([command_of("etcd")[0], "--help"], capture_output=True, text=True, check=True)
    listed = dict(re.findall(r"^ +--([\w-]+) *(.*)$", done.stdout + done.stderr, re.MULTILINE))
    assert len(listed) > 80 and not listed.keys() - FLAGS.keys()
    for name, default in listed.items():
        is_switch = OWN[name].is_switch if name in OWN else getattr(FLAGS[name], "is_switch", False)
        assert not default or is_switch == (default in ("'true'", "'false'")), name


@pytest.mark.sampled(cases=6)
@pytest.mark.parametrize("name", FLAGS)
def test_a_flag_is_treated_as_the_table_says(name: str) -> None:
    treatment, variable = FLAGS[name], variable_name(name)
    assert (name in OWN) == (treatment == Implemented())
    if isinstance(treatment, Implemented):
        assert (treatment.alias_of or name) in OWN
    elif isinstance(treatment, NoEffect):
        config = settings(env={variable: "secret"})
        assert config.warnings == (f"{variable} has no effect: {treatment.reason}",)
        assert quiet(config) == settings()
    else:
        assert faults(f"--{name}=secret") == [f"--{name} is not supported: {treatment.alternative}"]
        for value in ("", *treatment.harmless):
            assert quiet(settings(env={variable: value})) == settings()


def test_no_flag_that_restricts_access_is_without_effect() -> None:
    restricting = re.compile("allowed|crl|cipher|tls-m|whitelist|cors|cert-auth|trusted|gateway|san-verif")
    assert not [name for name in FLAGS if restricting.search(name) and isinstance(FLAGS[name], NoEffect)]


def test_the_manual_lists_every_refused_flag() -> None:
    page = (Path(__file__).parents[2] / "docs/reference/etcd-settings.md").read_text()
    refused = [name.removeprefix("experimental-") for name in FLAGS if isinstance(FLAGS[name], Refused)]
    assert not [name for name in refused if not re.search(rf"^\| .*`--{name}[`=]", page, re.MULTILINE)]


# Real configurations -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "more",
    [
        ["--experimental-initial-corrupt-check=true", "--experimental-watch-progress-notify-interval=5s"],
        ["--feature-gates=InitialCorruptCheck=true", "--watch-progress-notify-interval=5s"],
    ],
    ids=["etcd 3.5", "etcd 3.6"],
)
def test_the_flags_of_kubeadm(more: list[str]) -> None:
    config = settings(*as_flags(MEMBER), "--snapshot-count=10000", *more)
    assert (config.watch_progress_s, len(config.members), len(config.warnings)) == (5, 3, 2)
    assert config.client_tls == config.peer_tls == TlsFiles("c", "k", "ca")


def test_the_variables_of_kubespray() -> None:
    used = {"election-timeout": "5000", "heartbeat-interval": "250", "auto-compaction-retention": "8"}
    used |= MEMBER | {"initial-cluster-token": "k8s_etcd", "peer-client-cert-auth": "True"}
    unused = {"metrics": "basic", "proxy": "off", "enable-v2": "true", "max-wals": "5"}
    env = {variable_name(name): value for name, value in (used | unused).items()}
    config = settings(env=env | {"ETCDCTL_CACERT": "other", "ETCD_UNSUPPORTED_ARCH": "arm64"})
    assert quiet(config) == settings(*as_flags(used)) and len(config.warnings) == len(unused)


def test_the_variables_of_debian() -> None:
    config = settings(env={"ETCD_NAME": "host", "ETCD_DATA_DIR": "etcd/default"})
    assert (config.name, config.data_dir, config.warnings) == ("host", "etcd/default", ())


@pytest.mark.parametrize("name", ["etcd.conf.yml", "etcd.conf"])
def test_the_yaml_file(name: str) -> None:
    tls = "".join(f"  {key}: {value}\n" for key, value in TLS.items()) + "  auto-tls: false\n"
    text = "# A member\n\n" + "".join(f"{key}: {value}\n" for key, value in COMMON.items())
    tls += "  skip-client-san-verification: true\n"
    text += f"client-transport-security:\n{tls}  allowed-cn: [d]\n"
    text += f"peer-transport-security:\n{tls}  allowed-cn: [a, b c]\n"
    text += "wal-dir:\ndiscovery: ''\nproxy: off\nlog-outputs: [stderr]\nforce-new-cluster: false\n"
    text += "experimental-watch-progress-notify-interval: 5000000000\ncorrupt-check-time: 1h\ndebug: false\n"
    more = ["--peer-cert-allowed-cn=a,b c", "--watch-progress-notify-interval=5s", "--corrupt-check-time=1h"]
    config = from_yaml(text, name=name)
    assert quiet(config) == settings(*as_flags(MEMBER), *more, "--client-cert-allowed-cn=d")
    assert config.client_tls.restrictions.common_names == ("d",)
    assert f"debug in {name} is unknown and has no effect" in config.warnings
    assert settings(env={"ETCD_CONFIG_FILE": name}) == config


@pytest.mark.sampled(cases=7)
@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("initial-clustr: a=b", "did you mean 'initial-cluster'?"),
        ("peer-transport-securty: {cert-file: c}", "did you mean 'peer-transport-security'?"),
        ("client-transport-security: {allowed-cn: a}", "and --trusted-ca-file"),
        ("client-transport-security: {allowed-cns: a}", "has no setting allowed-cns"),
        ("peer-transport-security: {skip-client-san-verification: false}", "use --peer-cert-allowed-host"),
        ("client-transport-security: yes", "must be a mapping"),
        ("peer-transport-security: {auto-tls: true}", "peer-transport-security.auto-tls in e.yml is not sup"),
        ("discovery-srv: example.com", "--initial-cluster"),
        ("name: [[a]]", "must be a string"),
        ("name: a\n b: [", "not YAML: mapping values are not allowed here (at line 2)"),
        ("name: 2020-13-45", "not YAML"),
        ("name: !!python/name:os.getcwd", "not YAML"),
        ("- " * 1000, "not YAML"),
        ("- name", "not a mapping"),
        ("max-txn-ops: many", "(--max-txn-ops is max-txn-ops in e.yml)"),
    ],
    ids=lambda text: text[:30],
)
def test_errors_in_the_yaml_file(text: str, fault: str) -> None:
    Path("e.yml").write_text(text)
    [found] = faults("--config-file", "e.yml")
    assert fault in found


# Spellings ---------------------------------------------------------------------------------------------


def test_the_command_takes_flags_with_one_dash() -> None:
    words = [*as_flags(MEMBER, "-"), "-pre-vote", "-heartbeat-interval", "50", "-quota-backend-bytes", "-1"]
    config = load(build_parser("serve").parse_args(["serve", *words, "-wal-dir", ""]), {})
    assert quiet(config) == settings(*as_flags(MEMBER), "--heartbeat-interval=50")


def test_values_as_go_and_etcd_take_them() -> None:
    assert not settings("--strict-reconfig-check=0").strict_reconfig_check
    assert settings("--strict-reconfig-check=T", "--auto-tls=F").strict_reconfig_check
    assert faults("--force-new-cluster") and faults("--enable-grpc-gateway=0")
    assert settings("--log-level=fatal").log_level == "error"
    assert settings("--auto-compaction-retention=0s").is_history_kept
    assert settings("--auto-compaction-retention=5m0s").auto_compaction == AutoCompaction("periodic", 300)
    for text, seconds in {"250ms": 0.25, "500000us": 0.5, "1ns": 0.1, "0s": 600}.items():
        assert settings(f"--experimental-watch-progress-notify-interval={text}").watch_progress_s == seconds
    for text, streams in {"7": 7, "0": 100_000, "4294967295": 100_000}.items():
        assert settings(f"--max-concurrent-streams={text}").max_concurrent_streams == streams


@pytest.mark.parametrize(
    ("interval", "timeout", "expected_ms"),
    [("30s", "5s", [30_000, 5000]), ("1ns", "1ns", [1000, 1000]), ("0", "5s", None), ("30s", "-1s", None)],
)
def test_keepalive_flags(interval, timeout, expected_ms) -> None:
    config = settings(f"--grpc-keepalive-interval={interval}", f"--grpc-keepalive-timeout={timeout}")
    times = {name: getattr(config, name) for name in ("keepalive_interval_s", "keepalive_timeout_s")}
    options = dict(GrpcServerSettings(**times).options())
    found_ms = [options["grpc.keepalive_time_ms"], options["grpc.keepalive_timeout_ms"]]
    assert found_ms == (expected_ms or [2**31 - 1] * 2)


def test_members_use_mutual_tls_even_if_told_not_to() -> None:
    assert not settings("--peer-client-cert-auth=false").warnings
    config = settings(*HTTPS_PEERS, "--peer-client-cert-auth=false")
    assert config.peer_tls == TlsFiles("c", "k", "ca") and "always use mutual TLS" in config.warnings[0]


def test_only_variables_that_name_a_flag_of_etcd_count() -> None:
    names = ("PORT", "SERVICE_HOST", "VERSION", "INSECURE", "LABELS", "ENABLE_FAULT_INJECTION")
    assert settings(env={f"ETCD_{name}": "true" for name in names} | {"ETCD_NAME": ""}) == settings()


def test_what_an_environment_file_does_to_variables() -> None:
    env = {"\ufeffETCD_NAME": "n1", "ETCD_MAX_TXN_OPS": '"7"\r', "ETCD_DISCOVERY": '""'}
    assert settings(env=env) == settings("--name=n1", "--max-txn-ops=7")
    [fault] = faults(env={"ETCD_DATA_DIR": '"data"'})
    assert fault.endswith("has quotes around it (--data-dir is ETCD_DATA_DIR)")


# Precedence --------------------------------------------------------------------------------------------


def test_each_source_of_ours_wins() -> None:
    Path("own.toml").write_text("max-learners = 2")
    env, flag = {"ETCD_MAX_LEARNERS": "5"}, "--experimental-max-learners=4"
    assert settings(env=env | {"ETCD_EXPERIMENTAL_MAX_LEARNERS": "6"}).learners_max == 5
    assert settings(flag, env=env).learners_max == 4
    assert settings(flag, env=env | {"QUORUMLOG_MAX_LEARNERS": "2"}).learners_max == 2
    assert settings(flag, "--config-file=own.toml", env=env).learners_max == 2
    assert from_yaml("max-learners: 3", "--max-learners=2").learners_max == 2
    config = settings("--max-learners=1", env=env)
    assert config.learners_max == 1 and config.warnings[0].startswith("ETCD_MAX_LEARNERS has no effect")


def test_the_yaml_file_disables_the_variables() -> None:
    Path("e.yml").write_text("name: n7")
    for config in (
        settings("--config-file=e.yml", env=VARIABLES),
        settings(env=VARIABLES | {"ETCD_CONFIG_FILE": "e.yml"}),
    ):
        assert quiet(config) == settings("--name=n7") and "ETCD_DATA_DIR" in config.warnings[0]
    assert faults(env={"ETCD_CONFIG_FILE": "none"}) == ["ETCD_CONFIG_FILE none: No such file or directory"]


def test_a_restore_makes_the_member_that_the_variables_describe() -> None:
    member, config = new_member(env=VARIABLES), settings(env=VARIABLES)
    assert (member.data_dir, member.members) == (config.data_dir, config.members)


def test_a_member_that_was_restored_alone_is_named_although_its_cluster_is_said_to_exist(
    caplog: pytest.LogCaptureFixture,
) -> None:
    start(settings("--data-dir=from-variables"))
    start(settings(env=VARIABLES | {"ETCD_INITIAL_CLUSTER_STATE": "existing"}))
    assert "was created with addresses (http://localhost:2380)" in caplog.text


# Members without the marker ----------------------------------------------------------------------------


@pytest.mark.parametrize("args", [(), ("--data-dir", "old"), ("--data-dir", "from-variables")])
def test_a_member_of_an_earlier_release_ignores_the_variables_at_every_start(args: tuple[str, ...]) -> None:
    before = settings(*args)
    use(before.data_dir)
    env = VARIABLES | {"ETCD_AUTO_TLS": "true", "ETCD_CONFIG_FILE": "none"}
    for _ in range(2):
        config = settings(*args, env=env)
        assert quiet(config) == before and all(name in config.warnings[0] for name in env)
        start(config)
    Path(before.data_dir, MARKER_NAME).touch()
    assert settings(*args, env=VARIABLES).name == "n1"


@pytest.mark.parametrize("args", [(), ("--data-dir", "new")])
def test_a_member_that_began_with_the_variables_goes_on_using_them(args: tuple[str, ...]) -> None:
    first = settings(*args, env=VARIABLES)
    start(first)
    assert settings(*args, env=VARIABLES) == first and len(first.members) == 3


def test_variables_that_lead_to_a_member_of_an_earlier_release_are_used() -> None:
    use("old")
    assert settings(env={"ETCD_DATA_DIR": "old"}) == settings("--data-dir=old")


def test_the_operator_chooses_between_an_old_and_a_new_member() -> None:
    start(settings(env=VARIABLES))
    use("default.quorumlog")
    [fault] = faults(env=VARIABLES)
    assert "choose one with --data-dir" in fault
    assert settings("--data-dir=from-variables", env=VARIABLES).name == "n1"
    assert settings("--data-dir=default.quorumlog", env=VARIABLES).name == "default"


def test_a_new_member_that_the_variables_pass_over_is_named() -> None:
    start(settings())
    assert "the member in default.quorumlog is not started" in settings(env=VARIABLES).warnings[0]


# TLS restrictions --------------------------------------------------------------------------------------


def test_restrictions_reach_the_connections_that_they_are_for() -> None:
    suites = "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305,TLS_RSA_WITH_AES_128_CBC_SHA,TLS_AES_128_GCM_SHA256"
    values = {"cipher-suites": suites, "tls-max-version": "TLS1.2", "peer-cert-allowed-cn": "m"}
    values |= {
        "client-crl-file": "c.crl",
        "client-cert-allowed-hostname": "a, b",
        "client-cert-allowed-cn": "c",
    }
    values |= {"peer-crl-file": "p.crl", "peer-cert-allowed-hostname": "p"}
    args = [*HTTPS_CLIENTS, *HTTPS_PEERS, *as_flags(values), "--listen-coordinator-urls=https://[::1]:1"]
    common = Restrictions(
        max_version=TLSVersion.TLSv1_2, ciphers=("ECDHE-RSA-CHACHA20-POLY1305", "AES128-SHA")
    )
    config = settings(*args)
    assert config.client_tls.restrictions == common._replace(
        crl="c.crl", hosts=("a", "b"), common_names=("c",)
    )
    assert config.peer_tls.restrictions == common._replace(crl="p.crl", hosts=("p",), common_names=("m",))
    assert config.coordinator.tls == config.client_tls
    for authorities, expected in (("other", common._replace(crl="c.crl")), ("none", common)):
        assert settings(*args, "--coordinator-trusted-ca-file", authorities).coordinator.tls[3] == expected


def test_suites_of_tls_1_3_alone_leave_none_for_tls_1_2() -> None:
    config = settings(*HTTPS_CLIENTS, "--cipher-suites=TLS_AES_128_GCM_SHA256")
    assert config.client_tls.restrictions == Restrictions(min_version=TLSVersion.TLSv1_3)


@pytest.mark.parametrize(
    ("args", "fault"),
    [
        (["--client-crl-file=c", *CLIENTS_TOO], "needs https in --listen-client-urls"),
        (["--client-cert-allowed-hostname=a", *HTTPS_CLIENTS[:-2]], "and --trusted-ca-file"),
        (["--peer-cert-allowed-cn=a"], "needs https peer URLs"),
        (["--peer-crl-file=c"], "needs https peer URLs"),
        (["--peer-cert-allowed-cn=,", *HTTPS_PEERS], "at least one name"),
        (["--cipher-suites=ALL"], "'ALL' is not a known cipher suite"),
        (["--tls-min-version=TLS1.1"], "TLS1.2 or TLS1.3"),
        (["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"], "must not exceed"),
        (
            ["--cipher-suites=TLS_AES_128_GCM_SHA256", "--tls-max-version=TLS1.2"],
            "must include a TLS 1.2 suite",
        ),
    ],
)
def test_a_restriction_that_cannot_hold_is_refused(args: list[str], fault: str) -> None:
    [found] = faults(*args)
    assert fault in found
