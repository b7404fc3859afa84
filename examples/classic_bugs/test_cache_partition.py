"""A cache keeps watching a member that is cut off, and hears of no change.

It uses etcd's JSON API, because a watch of kvstore.client leaves such a member by itself.
Modelled on https://github.com/cilium/cilium/pull/23590
"""

import json
from base64 import b64decode, b64encode
from contextlib import closing, suppress
from http.client import HTTPException
from itertools import cycle
from urllib.error import URLError
from urllib.request import Request, urlopen

import pytest

DISCONNECTED = (ConnectionError, HTTPException, URLError)
REQUIRE_LEADER = {"Grpc-Metadata-hasleader": "true"}  # a member without a leader then ends the watch


def follow(endpoints, revision, headers):
    """Yield each value from `revision` on. If the watch ends, resume it at the next member."""
    for endpoint in cycle(endpoints):
        body = {"create_request": {"key": b64encode(b"color").decode(), "start_revision": revision}}
        request = Request(f"http://{endpoint}/v3/watch", json.dumps(body).encode(), headers)
        with suppress(*DISCONNECTED), urlopen(request, timeout=12) as response:  # noqa: S310 - it is HTTP
            for line in response:
                result = json.loads(line).get("result")
                if not result or result.get("canceled"):
                    break
                for event in result.get("events", []):
                    revision = int(event["kv"]["mod_revision"]) + 1
                    yield b64decode(event["kv"]["value"])


@pytest.mark.quorumlog_everywhere(faults=[], partitions=True, partition_s=30)
@pytest.mark.parametrize("headers", [{}, REQUIRE_LEADER], ids=["buggy", "fixed"])
def test_a_change_reaches_the_cache(quorumlog_cluster, headers):
    writer = quorumlog_cluster.client(timeout_s=30)
    with quorumlog_cluster.without_faults():
        values = follow(quorumlog_cluster.endpoints(), writer.put("color", "red").header.revision, headers)
        assert next(values) == b"red"
    with closing(values):
        writer.put("color", "blue")
        try:
            assert next(values) == b"blue"  # not within without_faults(), which would heal the partition
        except TimeoutError:
            pytest.fail("the cache is stale")
