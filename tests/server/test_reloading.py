"""Files that are reloaded while a member runs."""

import os
from pathlib import Path

import pytest

from quorumlog_server.coordinator.reloading import ReloadedFile


def numbers(path: Path) -> list[int]:
    if found := [*map(int, path.read_text().split())]:
        return found
    raise ValueError("it is empty")


@pytest.fixture
def path(tmp_path: Path) -> Path:
    path = tmp_path / "numbers"
    path.write_text("1\n")
    return path


def polls(file: ReloadedFile) -> list[bool]:
    return [file.poll() for _ in range(4)]


def test_a_change_counts_once_the_file_is_at_rest(path) -> None:
    file = ReloadedFile(path, numbers)
    assert not any(polls(file))
    path.write_text("2\n")
    assert not file.poll()
    path.write_text("2\n3\n")
    assert (polls(file), file.value) == ([False, True, False, False], [2, 3])


@pytest.mark.parametrize("content", ["", "one\n", "1\n2", None], ids=["empty", "bad", "cut off", "missing"])
def test_an_invalid_file_changes_nothing_and_is_logged_once(path, caplog, content) -> None:
    file = ReloadedFile(path, numbers)
    path.unlink() if content is None else path.write_text(content)
    assert (any(polls(file)), file.value) == (False, [1])
    assert caplog.text.count("cannot reload") == 1
    path.write_text("1\n23\n")
    assert (any(polls(file)), file.value) == (True, [1, 23])


def test_a_file_that_never_had_a_last_line_break_needs_none(path) -> None:
    path.write_text("1")
    file = ReloadedFile(path, numbers)
    path.write_text("2")
    assert (any(polls(file)), file.value) == (True, [2])


def test_a_link_to_its_directory_is_swapped(tmp_path) -> None:
    for name in "12":
        (tmp_path / name).mkdir()
        (tmp_path / name / "numbers").write_text(f"{name}\n")
        os.utime(tmp_path / name / "numbers", (0, 0))
    (tmp_path / "..data").symlink_to("1")
    (tmp_path / "numbers").symlink_to("..data/numbers")
    file = ReloadedFile(tmp_path / "numbers", numbers)
    (tmp_path / "..new").symlink_to("2")
    (tmp_path / "..new").replace(tmp_path / "..data")
    assert (any(polls(file)), file.value) == (True, [2])


def test_a_pipe_is_read_once(caplog) -> None:
    reading, writing = os.pipe()
    os.write(writing, b"1\n")
    os.close(writing)
    file = ReloadedFile(Path(f"/dev/fd/{reading}"), numbers)
    assert (any(polls(file)), file.value, caplog.text) == (False, [1], "")
    os.close(reading)
