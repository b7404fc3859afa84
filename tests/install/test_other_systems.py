"""What an installation needs on systems that the tests do not run on, as far as Linux can show it."""

import os
import re
import subprocess
import sys
import sysconfig
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from quorumlog_server.build_tools import install_advice
from tests.support import ROOT
from tests.support.distributions import needed_distributions

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
INTEL_MAC = {"sys_platform": "darwin", "platform_machine": "x86_64", "python_version": "3.14"}


@pytest.mark.parametrize(
    ("programs", "command"),
    [
        (["apt-get"], "sudo apt-get install gcc libc6-dev libnghttp2-dev python3.14-dev"),
        (["dnf", "apt-get"], "sudo dnf install gcc libnghttp2-devel python3.14-devel"),
        (["apk"], "sudo apk add gcc musl-dev nghttp2-dev python3-dev"),
        (["pacman"], "sudo pacman -S --needed gcc libnghttp2 python"),
        ([], None),
    ],
)
def test_the_advice_is_one_command_for_this_system(programs, command, tmp_path: Path, monkeypatch) -> None:
    for program in programs:
        (tmp_path / program).touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr("sysconfig.get_python_version", lambda: "3.14")
    monkeypatch.setitem(sysconfig.get_config_vars(), "INCLUDEPY", str(tmp_path))
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert re.findall("`(.*)`", install_advice()) == ([command] if command else [])
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    assert "nghttp2" in install_advice() and "sudo" not in install_advice()
    (tmp_path / "Python.h").touch()  # as with uv or pyenv, whose version the system may not have
    assert "python" not in install_advice()


def test_the_advice_for_a_mac(monkeypatch) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")
    assert install_advice() == "Run `brew install libnghttp2`."


def test_pip_refuses_a_python_that_is_not_supported() -> None:
    supported = [each.rpartition(" ")[2] for each in PROJECT["classifiers"] if "Python :: 3." in each]
    versions = [f"3.{minor}" for minor in range(30)]
    assert list(SpecifierSet(PROJECT["requires-python"]).filter(versions)) == supported


def test_a_clone_made_on_windows_has_scripts_that_run(tmp_path: Path) -> None:
    def git(*arguments) -> None:
        subprocess.run(["git", "-c", "core.autocrlf=true", *arguments], cwd=tmp_path, check=True)

    for name in (".gitattributes", "cluster.sh"):
        (tmp_path / name).write_bytes((ROOT / name).read_bytes())
    git("init", "--quiet")
    git("add", ".")
    git("checkout-index", "--all", "--prefix=clone/")
    assert (tmp_path / "clone/cluster.sh").read_bytes() == (ROOT / "cluster.sh").read_bytes()


def for_an_intel_mac(lines) -> list[Requirement]:
    requirements = [Requirement(line) for line in lines if line and not line.startswith("#")]
    return [each for each in requirements if each.marker is None or each.marker.evaluate(INTEL_MAC)]


def pins_for_an_intel_mac() -> dict[str, str]:
    pins = for_an_intel_mac((ROOT / "constraints.txt").read_text("utf-8").splitlines())
    return {canonicalize_name(each.name): str(each.specifier).removeprefix("==") for each in pins}


def test_the_pins_for_an_intel_mac_are_within_its_bounds() -> None:
    pins = pins_for_an_intel_mac()
    for each in for_an_intel_mac(PROJECT["dependencies"]):
        assert pins[canonicalize_name(each.name)] in each.specifier


@pytest.mark.slow
def test_an_intel_mac_gets_a_wheel_of_every_dependency() -> None:
    pins = pins_for_an_intel_mac()
    names = needed_distributions(PROJECT["dependencies"]) - {"plyvel"} | {"plyvel-next"}
    options = "--dry-run --quiet --no-deps --only-binary=:all: --ignore-installed --python-version=3.14"
    pip = [sys.executable, "-m", "pip", "install", *options.split(), "--platform=macosx_15_0_x86_64"]
    subprocess.run([*pip, *(f"{name}=={pins[name]}" for name in sorted(names))], check=True)
