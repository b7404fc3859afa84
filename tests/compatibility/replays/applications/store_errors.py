"""An error handler decides by the class and the attributes of what the client raises."""

from kvstore.client import ClientError, Put, SyncClient, Txn
from tests.compatibility.replays.applications._store import ENDPOINTS

with SyncClient(ENDPOINTS, timeout_s=60) as client:
    first, second = (client.put("errors/a", value).header.revision for value in "12")
    client.compact(second)
    mistakes = {
        "no key": lambda: client.put("", "3"),
        "unknown lease": lambda: client.put("errors/a", "3", lease=7),
        "huge value": lambda: client.put("errors/a", bytes(1_600_000)),
        "one key twice": lambda: client.txn(Txn().then(Put("errors/b", "1"), Put("errors/b", "2"))),
        "compacted": lambda: client.get("errors/a", revision=first),
        "future": lambda: client.get("errors/a", revision=1 << 40),
    }
    for name, call in mistakes.items():
        try:
            call()
        except ClientError as error:
            print(name, type(error).__name__, error.code, error.fault, error.retryable, error.applied)
    print([(kv.key, kv.version) for kv in client.get_prefix("errors/")])
