"""A cache reopens its watch without a revision, and misses the changes in between.

It uses etcd's JSON API, because kvstore.client resumes a watch by itself.
Modelled on https://github.com/sensu/sensu-go/issues/3101
"""

import json
from base64 import b64decode, b64encode
from contextlib import closing, suppress
from http.client import HTTPException
from urllib.error import URLError
from urllib.request import urlopen

import pytest

KEY = b64encode(b"color").decode()
DISCONNECTED = (ConnectionError, HTTPException, URLError)


def post(endpoint, method, **body):
    return urlopen(f"http://{endpoint}/v3/{method}", json.dumps(body).encode(), timeout=20)


def read(endpoint):
    """Return the value, and the revision of the store."""
    while True:
        with suppress(*DISCONNECTED), post(endpoint, "kv/range", key=KEY) as response:
            found = json.load(response)
            return b64decode(found["kvs"][0]["value"]), int(found["header"]["revision"])


def watch(endpoint, start_revision=0):
    """Yield each new value, until the watch is disconnected or cancelled."""
    request = {"key": KEY, "start_revision": start_revision}
    with suppress(*DISCONNECTED), post(endpoint, "watch", create_request=request) as response:
        for line in response:
            result = json.loads(line).get("result")
            if not result or result.get("canceled"):
                return
            for event in result.get("events", []):
                yield b64decode(event["kv"]["value"])


def buggy_follow(endpoint):
    value, revision = read(endpoint)
    yield value
    yield from watch(endpoint, revision + 1)
    while True:
        yield from watch(endpoint)  # only reports changes from now on


def fixed_follow(endpoint):
    while True:
        value, revision = read(endpoint)
        yield value
        yield from watch(endpoint, revision + 1)


@pytest.mark.quorumlog_everywhere(faults="all")
@pytest.mark.parametrize("follow", [buggy_follow, fixed_follow])
def test_a_change_reaches_the_cache(quorumlog_cluster, follow):
    writer = quorumlog_cluster.client(timeout_s=30)
    with closing(follow(quorumlog_cluster.nodes[0].endpoint)) as values:
        for color in b"red", b"blue":
            with quorumlog_cluster.without_faults():
                writer.put("color", color)
            try:
                assert color in values
            except TimeoutError:
                pytest.fail("the change never arrived")
