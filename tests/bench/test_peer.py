"""The choice of the etcd that the benchmarks compare quorumlog with."""

import json
import os

import pytest

from bench import peer, runner
from bench.runner import Result
from tests.support.cluster.cluster import ETCD_VARIABLE


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """A machine without Go or a Debian mirror. The function puts a stand-in for a program on it."""

    def add(name: str, script: str) -> str:
        path = tmp_path / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(f"#!/bin/sh\n{script}\n")
        path.chmod(0o755)
        return str(path)

    add("tests/install-servers", "exit 1")
    (tmp_path / "bench").mkdir()
    add("bench/workloads/install", "exit 1")
    monkeypatch.setattr(peer, "ROOT", tmp_path)
    monkeypatch.setattr(peer, "find", lambda name: next(map(str, tmp_path.glob(name)), None))
    monkeypatch.setenv(ETCD_VARIABLE, "")
    return add


def test_the_newest_etcd_that_can_be_installed_is_chosen(machine, tmp_path) -> None:
    def chosen() -> str:
        os.environ[ETCD_VARIABLE] = ""
        return peer.choose_etcd()

    assert chosen() == "3.5.1"

    machine("debian/etcd", "echo etcd Version: 3.5.16")
    machine("bench/workloads/install", f"echo {tmp_path}/debian")
    built = machine("built", "echo etcd Version: 3.7.4")
    machine("tests/install-servers", f"cp {built} {tmp_path}/$1")
    assert chosen() == "3.5.16"

    machine("go", "")
    assert chosen() == "3.7.4"


def test_a_result_names_the_version_of_the_etcd_in_the_environment(machine, monkeypatch, capsys) -> None:
    machine("etcd-3.7", "echo etcd Version: 3.7.4")
    monkeypatch.setenv(ETCD_VARIABLE, machine("mine", "echo etcd Version: 3.6.1"))
    parser = runner.new_parser("", has_directory=False)

    assert runner.run(lambda _: Result("", {}), parser.parse_args([]), starts_etcd=True) == 0
    out, err = capsys.readouterr()
    assert "etcd 3.6.1" in out and err == "the peer is etcd 3.6.1\n"

    assert runner.run(lambda _: Result("", {}), parser.parse_args(["--json"]), starts_etcd=True) == 0
    assert json.loads(capsys.readouterr().out)["conditions"]["versions"]["etcd"] == "3.6.1"


@pytest.mark.parametrize("script", ["exit 1", "echo hello"])
def test_a_program_that_is_not_etcd_is_reported_in_one_line(machine, monkeypatch, capsys, script) -> None:
    monkeypatch.setenv(ETCD_VARIABLE, path := machine("mine", script))
    arguments = runner.new_parser("", has_directory=False).parse_args([])
    assert runner.run(lambda _: Result("", {}), arguments, starts_etcd=True) == 1
    assert capsys.readouterr().err == f"cannot measure: {path} does not report a version of etcd\n"
