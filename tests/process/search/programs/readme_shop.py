"""The README's shop, which must be in the working directory, withstands the faults at its calls."""

import os
import socket
import sqlite3
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest


@pytest.fixture
def shop(quorumlog_cluster, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as listening:
        url, descriptor = f"http://127.0.0.1:{listening.getsockname()[1]}", listening.fileno()
        code = Path("shop.py").read_text()
        code = code.replace("http://127.0.0.1:8090", quorumlog_cluster.participant_url(url))
        code = code.replace('host="127.0.0.1", port=8090', f"sock=socket.socket(fileno={descriptor})")
        (tmp_path / "shop.py").write_text(f"import socket\n{code}")
        env = {**os.environ, "QUORUMLOG_COORDINATOR": ",".join(quorumlog_cluster.coordinator_urls())}
        with subprocess.Popen(
            [sys.executable, tmp_path / "shop.py"], env=env, pass_fds=[descriptor]
        ) as child:
            yield url
            child.kill()


def count(path, table):
    with closing(sqlite3.connect(path)) as database:
        return database.execute(f"SELECT count FROM {table}").fetchone()[0]  # noqa: S608 - a constant


@pytest.mark.quorumlog_cluster(size=1)
@pytest.mark.quorumlog_everywhere(faults="all", partitions=True, budget_s=600)
@pytest.mark.parametrize(("apples", "left"), [(b"3", (7, 4)), (b"6", (10, 10))], ids=["paid", "refused"])
def test_order(quorumlog_cluster, shop, tmp_path, apples, left):
    with suppress(HTTPError):
        urlopen(f"{shop}/buy", apples).close()  # noqa: S310 - it is HTTP
    with quorumlog_cluster.without_faults():
        assert (count(tmp_path / "stock.db", "apples"), count(tmp_path / "wallet.db", "euros")) == left
