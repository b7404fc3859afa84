"""The release command refuses bad arguments before it builds anything, and refuses incomplete wheels."""

import sys
import tempfile
import zipfile
from pathlib import Path
from unittest.mock import create_autospec

import pytest

from tests.support import ROOT
from tools.release import ReleaseError, contents
from tools.release import __main__ as command
from tools.release.__main__ import EXTENSIONS, main
from tools.release.commands import run
from tools.release.installed import SUITES, Installation
from tools.release.interpreters import Python, supported_versions

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="releases are built on Linux")

COMPILED = [f"{module.replace('.', '/')}.cpython-314-x86_64-linux-gnu.so" for module in EXTENSIONS]
NGHTTP2 = "quorumlog.libs/libnghttp2-1a2b3c4d.so.14.24.1"


def wheel_with(directory: Path, *names: str) -> Path:
    with zipfile.ZipFile(directory / "quorumlog.whl", "w") as archive:
        for name in names:
            archive.writestr(name, "")
    return directory / "quorumlog.whl"


def test_a_wheel_needs_every_extension(tmp_path: Path) -> None:
    contents.require_extensions(wheel_with(tmp_path, *COMPILED), EXTENSIONS)
    others = [name for name in COMPILED if not name.startswith("ngrpc/")]
    with pytest.raises(ReleaseError, match=r"lacks ngrpc\._http2\. "):
        contents.require_extensions(wheel_with(tmp_path, *others, "ngrpc/_http2.pyi"), EXTENSIONS)


def test_a_bundled_library_needs_its_licence(tmp_path: Path) -> None:
    licenses = [
        f"quorumlog.dist-info/licenses/tools/licenses/{path.name}"
        for path in (ROOT / "tools/licenses").iterdir()
    ]
    contents.require_licenses(wheel_with(tmp_path, NGHTTP2, *licenses))
    with pytest.raises(ReleaseError, match=r"tools/licenses/libnghttp2\.txt"):
        contents.require_licenses(wheel_with(tmp_path, NGHTTP2, "quorumlog.dist-info/licenses/LICENSE"))


def test_all_suites_run_and_each_failure_is_reported() -> None:
    first, *others = SUITES
    installation = create_autospec(Installation, instance=True)
    installation.test.side_effect = [ReleaseError("exit status 1"), *(None for _ in others)]
    assert command.test(Python("3.14", Path("python")), installation) == [f"{first} on Python 3.14"]
    assert installation.test.call_count == len(SUITES)


def test_an_unexplained_difference_stops_the_release(tmp_path: Path, monkeypatch) -> None:
    failing = create_autospec(run, side_effect=ReleaseError("exit status 1"))
    monkeypatch.setattr(command, "run", failing)
    monkeypatch.setattr(command, "build", None)  # nothing may be built
    with pytest.raises(ReleaseError):
        command.make([sys.executable], tmp_path)
    assert failing.call_args.args[1:] == ("-m", "tests.compatibility.replays")


def test_versions_are_ordered_by_number() -> None:
    classifiers = [f"Programming Language :: Python :: {version}" for version in ("3", "3.10", "3.9")]
    assert supported_versions([*classifiers, "Typing :: Typed"]) == ["3.9", "3.10"]


@pytest.mark.parametrize(
    ("python", "message"),
    [("3.4", "but not '3.4'"), ("no-such-python", "nor a program"), ("3.14", "micromamba is needed")],
)
def test_an_interpreter_that_cannot_be_had(python, message, tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    assert main(["--python", python, "--output", str(tmp_path / "dist")]) == 1
    assert message in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


def test_earlier_files_are_not_mixed_with_new_ones(tmp_path: Path, capsys) -> None:
    wheel_with(tmp_path)
    with pytest.raises(SystemExit):
        main(["--output", str(tmp_path)])
    assert "not an empty directory" in capsys.readouterr().err


def test_commands_cannot_import_the_checkout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    with pytest.raises(ReleaseError, match=r"(?s)exit status 1 .*KeyError: 'PYTHONPATH'"):
        run(sys.executable, "-c", "import os; os.environ['PYTHONPATH']")
