"""No member starts with an empty store in the place of etcd's data."""

from pathlib import Path

import pytest

from quorumlog_server.backup.restore import check_is_new
from tests.server.settings import faults, in_empty_directory, new_member, settings, use

__all__ = ["in_empty_directory"]

WAL = "0000000000000000-0000000000000000.wal"


def touch(path: str) -> None:
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).touch()


@pytest.mark.parametrize(
    "file", ["member/snap/db", "default/member/snap/db", f"member/wal/{WAL}", "snap/db", f"wal/{WAL}", WAL]
)
@pytest.mark.parametrize("state", ["new", "existing"])
def test_a_directory_of_etcd_is_refused(file: str, state: str) -> None:
    touch(f"data[1]/{file}")
    [fault] = faults("--data-dir", "data[1]", "--initial-cluster-state", state)
    assert fault.startswith("data[1] has etcd's data") and "`quorumlog snapshot restore`" in fault


def test_so_is_the_default_directory_beside_that_of_etcd() -> None:
    touch("n1.etcd/member/snap/db")
    [fault] = faults("--name", "n1")
    assert fault.startswith("n1.etcd has etcd's data")
    assert not settings("--name", "n2").warnings
    assert not settings("--name", "n1", "--data-dir", "n1.quorumlog").warnings


def test_a_member_is_restored_beside_the_default_directory_of_etcd_and_runs_there() -> None:
    touch("default.etcd/member/snap/db")
    use(new_member().data_dir)
    assert not settings().warnings


def test_nothing_is_restored_into_a_directory_of_etcd() -> None:
    touch("data/member/snap/db")
    with pytest.raises(FileExistsError, match="data contains etcd data: move it"):
        check_is_new("data")


def test_a_member_that_already_runs_in_a_directory_of_etcd_goes_on() -> None:
    touch("data/member/snap/db")
    use("data")
    [warning] = settings("--data-dir", "data").warnings
    assert warning.startswith("data has etcd's data")


def test_the_variable_and_the_file_of_etcd_lead_to_the_same_refusal() -> None:
    touch("n1.etcd/member/snap/db")
    Path("etcd.yml").write_text("name: n1\n")
    for env in ({"ETCD_DATA_DIR": "n1.etcd"}, {"ETCD_NAME": "n1"}, {"ETCD_CONFIG_FILE": "etcd.yml"}):
        [fault] = faults(env=env)
        assert fault.startswith("n1.etcd has etcd's data")


def test_another_directory_may_be_chosen_but_the_log_names_the_data_of_etcd() -> None:
    touch("old/member/snap/db")
    assert "old has etcd's data" in settings("--data-dir", "new", env={"ETCD_DATA_DIR": "old"}).warnings[-1]


def test_a_separate_log_of_etcd_is_refused() -> None:
    [fault] = faults(env={"ETCD_WAL_DIR": "wal"})
    assert fault.startswith("ETCD_WAL_DIR is not supported") and "`quorumlog snapshot restore`" in fault
