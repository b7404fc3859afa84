"""A member knows which compiled modules it lacks."""

import json
import re
import shlex
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

import ngrpc
from quorumlog_server import compiled
from quorumlog_server.build_tools import install_advice
from quorumlog_server.compiled import general_remedy, local_remedy, missing_modules


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "reason"), [("None", "it was not compiled"), ("SimpleNamespace(VERSION=0)", "it is stale")]
)
def test_a_member_reports_every_module_that_it_does_not_use(module: str, reason: str) -> None:
    settings = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())
    names = [each["name"] for each in settings["tool"]["setuptools"]["ext-modules"]]
    script = f"""
import json, sys
from types import SimpleNamespace
sys.modules.update(dict.fromkeys({names}, {module}))
from quorumlog_server.member.ports import missing_modules
print(json.dumps(missing_modules()))
"""
    reported = json.loads(subprocess.check_output([sys.executable, "-c", script]))
    assert {name: text[: len(reason)] for name, text in reported.items()} == dict.fromkeys(names, reason)


def test_grpcio_counts_whatever_the_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ngrpc, "WHY_GRPCIO", "libnghttp2.so.14 is missing")
    assert missing_modules()["ngrpc._http2"] == "libnghttp2.so.14 is missing"


@pytest.fixture
def clone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A clone in which setup.sh has compiled everything, and whose .venv runs this process."""
    top = tmp_path / "my clone"
    (top / ".venv").mkdir(parents=True)
    (top / ".venv/installed-runtime").write_text("built 0123\ncompiled _http2.pyx\n")
    monkeypatch.setattr(compiled, "SOURCE_TREE", top)
    monkeypatch.setattr(sys, "prefix", str(top / ".venv"))
    return top


def commands_in(advice: str) -> list[list[str]]:
    return [shlex.split(each) for each in re.findall("`(.*?)`", advice) if "quorumlog manual" not in each]


def test_in_a_clone_the_remedy_is_its_setup_script(clone: Path) -> None:
    assert commands_in(local_remedy()) == commands_in(general_remedy()) == [[f"{clone}/setup.sh"]]


def test_another_environment_is_told_which_program_gets_the_modules(
    clone: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "prefix", "/opt/conda")
    assert commands_in(local_remedy()) == [[f"{clone}/setup.sh"], [f"{clone}/.venv/bin/quorumlog"]]


def test_the_build_tools_come_first_if_the_setup_script_could_not_compile(clone: Path) -> None:
    (clone / ".venv/installed-runtime").write_text("built 0123\nuncompiled _http2.pyx\n")
    assert local_remedy().startswith(install_advice())
    assert commands_in(local_remedy())[-1] == [f"{clone}/setup.sh"]


def test_an_installed_package_has_no_setup_script(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compiled, "SOURCE_TREE", None)
    assert local_remedy().startswith(install_advice()) and ".sh" not in local_remedy("run cluster.sh")
