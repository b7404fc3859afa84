"""The settings of `quorumlog coordinator`."""

from pathlib import Path

import pytest

from quorumlog_cli.main import build_parser
from quorumlog_server.standalone.flags import StandaloneConfig, load
from raft import ConfigError

STORE = "--store=etcd://127.0.0.1:1"


def config_of(*flags: str, **variables: str) -> StandaloneConfig:
    arguments = build_parser("coordinator").parse_args(["coordinator", *flags])
    return load(arguments, {f"QUORUMLOG_{name}": value for name, value in variables.items()})


@pytest.mark.parametrize(
    ("store", "endpoints"),
    [
        ("etcd://a:1,b:2", ("a:1", "b:2")),
        ("etcd://a:1, etcd://[::1]:2/", ("a:1", "[::1]:2")),
        ("etcds://a:1,b:2", ("https://a:1", "https://b:2")),
    ],
)
def test_the_forms_of_a_store(store: str, endpoints: tuple[str, ...]) -> None:
    assert config_of(STORE=store).etcd.endpoints == endpoints


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        ((), "it must be etcd://"),
        (("--store=http://a:1",), "it must be etcd://"),
        (("--store=etcd://a",), "not host:port"),
        (("--store=etcd://",), "no endpoint"),
        (("--store=etcds://a:1,etcd://b:1",), "must use the scheme etcds"),
        (("--store=etcd://me:sesame@a:1",), "--store-password-file"),
        ((STORE, "--store-cacert=ca"), "need etcds://"),
        (("--store=etcds://a:1", "--store-cert=own"), "must be given together"),
        ((STORE, "--store-user=me"), "needs a password"),
        ((STORE, "--store-user=me", "--store-password-file=/missing"), "No such file"),
        ((STORE, "--listen-coordinator-urls="), "is empty"),
        ((STORE, "--listen-coordinator-urls=http://0.0.0.0:1"), "not on loopback"),
    ],
)
def test_a_mistake_gets_one_error(flags: tuple[str, ...], said: str) -> None:
    with pytest.raises(ConfigError) as caught:
        config_of(*flags)
    [fault] = caught.value.faults
    assert said in fault and "sesame" not in fault


def test_the_password_comes_from_a_file_or_else_a_variable(tmp_path: Path) -> None:
    (tmp_path / "password").write_text(" open sesame\r\n")
    flags = (STORE, "--store-user=me", f"--store-password-file={tmp_path / 'password'}")
    config = config_of(*flags, STORE_PASSWORD="other")
    assert config.etcd.password == " open sesame"
    assert "sesame" not in repr(config) and not config.warnings
    assert config_of(*flags[:2], STORE_PASSWORD="other").etcd.password == "other"


def test_a_password_without_tls_gets_a_warning() -> None:
    [warning] = config_of("--store=etcd://a:1", "--store-user=me", STORE_PASSWORD="x").warnings
    assert "unencrypted" in warning
