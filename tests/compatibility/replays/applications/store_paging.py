"""A job pages through keys, while it deletes and adds some."""

from kvstore.client import SyncClient
from tests.compatibility.replays.applications._store import ENDPOINTS

with SyncClient(ENDPOINTS, timeout_s=60) as client:
    for number in range(10):
        client.put(f"files/{number}", str(number * 7 % 10))
    print(
        [
            kv.key
            for kv in client.range("files/", "files0", limit=3, sort_target="VALUE", sort_order="DESCEND")
        ]
    )
    start = b"files/"
    while (page := client.range(start, "files0", limit=4)).kvs:
        print([kv.key for kv in page], page.more, page.count)
        start = page.kvs[-1].key + b"\0"
    for page in client.range_pages("files/", "files0", page_keys=4):
        print([kv.value for kv in page], "deleted:", client.delete_prefix("files/").deleted)
        client.put("files/new", "late")
    print([kv.key for kv in client.get_prefix("files/")])
