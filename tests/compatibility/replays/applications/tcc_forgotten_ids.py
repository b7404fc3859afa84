"""Payments come again at a new cluster, which does not know their ids. Only the barrier remembers them."""

import os
import subprocess
import sys
from uuid import uuid4

from quorumlog import RolledBack, SyncCoordinator, Tcc, Unavailable
from tests.compatibility.replays.applications._shop import URL, final_status, ledger, serve, until


def is_up(coordinator):
    try:
        return coordinator.find("same-request") is None
    except Unavailable:
        return False


def pay(coordinator, gid, request_id):
    try:
        with coordinator.tcc(Tcc(gid=gid)) as tries:
            tries.call(f"{URL}/pay", payload={"amount": 30, "request_id": request_id})
    except RolledBack:
        print(gid, "is rolled back")
    else:
        print(gid, "is paid")


clients, peers, api = (f"http://{address}" for address in os.environ["PEERS"].split(","))
flags = f"""--name new --data-dir data --log-segment-bytes 65536 --initial-cluster new={peers}
    --listen-client-urls {clients} --advertise-client-urls {clients}
    --listen-peer-urls {peers} --initial-advertise-peer-urls {peers}
    --listen-coordinator-urls {api} --participant-allow 127.0.0.1"""
member = subprocess.Popen([sys.executable, "-m", "quorumlog", "serve", *flags.split()], stdout=sys.stderr)
serve()
with SyncCoordinator() as former, SyncCoordinator(api, timeout_s=60) as new:
    until(lambda: is_up(new))
    for gid, request_id in {"same-request": "1", "new-request": uuid4().hex}.items():
        pay(former, gid, "1")
        print(final_status(gid))
        pay(new, gid, request_id)
        print(ledger())
member.terminate()
member.wait()
