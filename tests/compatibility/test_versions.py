"""Code that follows a release never has the version of that release."""

import re
import shutil
from pathlib import Path

import pytest
from packaging.version import Version

import raft.release
from quorumlog._protocol import release as library_release
from tests.compatibility import record, surface
from tests.compatibility.versions import PROJECTS, RELEASE_MODULES, version_of
from tests.support import ROOT
from tests.support.releases import RELEASES


@pytest.mark.parametrize("project", PROJECTS)
def test_the_version_is_above_every_release(project: str) -> None:
    assert version_of(ROOT / project) > max(Version(release.version) for release in RELEASES)


def test_processes_name_the_minor_version_as_their_release() -> None:
    assert raft.release.RELEASE == library_release.RELEASE == version_of(ROOT / PROJECTS[0]).minor


def test_the_changelog_has_every_release() -> None:
    sections = re.findall(r"(?m)^## (\S+)", (ROOT / "CHANGELOG.md").read_text("utf-8"))
    assert {release.version for release in RELEASES} <= set(sections)


def project_with(project: str, version: str) -> str:
    path = ROOT / project
    return path.read_text("utf-8").replace(f'\nversion = "{version_of(path)}"', f'\nversion = "{version}"')


def record_copy(root: Path, version: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Record a checkout of this version, without running anything in it."""

    async def record_no_data(*_: object) -> None: ...

    for project in PROJECTS:
        (root / project).parent.mkdir(parents=True, exist_ok=True)
        (root / project).write_text(project_with(project, version), "utf-8")
    for module in RELEASE_MODULES:
        (root / module).parent.mkdir(parents=True)
        shutil.copy(ROOT / module, root / module)
    monkeypatch.setattr(record, "ROOT", root)
    monkeypatch.setattr(record, "DATA", root / "data")
    monkeypatch.setattr(surface, "RECORD", root / "previous.txt")
    monkeypatch.setattr(surface, "public", lambda: ["raft.Node"])
    monkeypatch.setattr(record, "record_data", record_no_data)
    monkeypatch.setattr(record, "current_commit", lambda: "1234567")
    record.main([])


def test_recording_a_release_raises_the_version(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    record_copy(tmp_path, "7.9.1", monkeypatch)
    assert (tmp_path / "data" / "7.9.1").is_dir()
    for project in PROJECTS:
        assert (tmp_path / project).read_text("utf-8") == project_with(project, "7.10.0.dev0")
    for module in RELEASE_MODULES:
        assert "\nRELEASE: Final = 10\n" in (tmp_path / module).read_text("utf-8")
    assert (tmp_path / "previous.txt").read_text("utf-8") == "raft.Node\n"


@pytest.mark.parametrize("version", ["7.9.0.dev0", RELEASES[-1].version])
def test_only_a_new_release_is_recorded(version: str, tmp_path: Path, monkeypatch) -> None:
    with pytest.raises(SystemExit):
        record_copy(tmp_path, version, monkeypatch)
    assert not (tmp_path / "data").exists()
    assert version_of(tmp_path / PROJECTS[0]) == Version(version)
