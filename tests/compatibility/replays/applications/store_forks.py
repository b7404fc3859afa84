"""An elected and registered process forks workers, which use its client. Its leases must outlast them."""

import multiprocessing

from kvstore.client import SyncClient
from tests.compatibility.replays.applications._store import ENDPOINTS

client = SyncClient(ENDPOINTS, timeout_s=60)


def work(number):
    client.put(f"forks/{number}", client.leader("boss").value)


def show():
    leader = client.leader("boss")
    print(leader and leader.value, [(each.address, each.labels) for each in client.service_resolve("jobs")])


with (
    client.elect("boss", "ann", ttl_s=60),
    client.service_register("jobs", "ann:80", {"zone": "a"}, ttl_s=60),
):
    with multiprocessing.get_context("fork").Pool(2) as processes:
        processes.map(work, range(4))
    show()
show()
print([(kv.key, kv.value, kv.version) for kv in client.get_prefix("forks/")])
