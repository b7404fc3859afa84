"""A script writes, lists and deletes keys, and parses what the commands print."""

import json

from tests.compatibility.replays.applications._store import quorumlog

print(quorumlog("put", "script/a", stdin="two\nlines"))
for key in ("script/a", "script/b"):
    print(quorumlog("txn", "--compare", f"version({key}) = 0", "--then", f"put {key} new", "--fail-if-false"))
print(quorumlog("get", "script/", "--prefix"))
page = json.loads(quorumlog("get", "script/", "--prefix", "--limit", "1", "-o", "json"))
print(page["count"], page["more"], [(kv["key"], kv["value"]) for kv in page["kvs"]])
print(quorumlog("del", "script/", "--prefix"))
print(quorumlog("get", "script/a", "--print-value-only"))
