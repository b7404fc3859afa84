"""Requests to the JSON gateway."""

import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPResponse

OWN_TO_A_CLUSTER = ("cluster_id", "member_id", "raft_term")


def comparable(text: bytes):
    return json.loads(text, object_hook=lambda found: found | dict.fromkeys(found.keys() & OWN_TO_A_CLUSTER))


@contextmanager
def requested(port: int, path: str, body, **headers: str) -> Iterator[HTTPResponse]:
    with closing(HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
        text = body if isinstance(body, str) else json.dumps(body)
        connection.request("POST", f"/v3/{path}", text.encode(), headers)
        with connection.getresponse() as response:
            yield response


def post(port: int, path: str, body, **headers: str):
    with requested(port, path, body, **headers) as response:
        return response.status, [comparable(line) for line in response.read().splitlines()]
