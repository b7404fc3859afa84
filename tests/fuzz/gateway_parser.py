"""Fuzzes the parser of the JSON gateway. It must refuse a body, or return requests that protobuf can read and
that survive a round trip through JSON.

The first byte of an input chooses the type of the request.
"""

import json
from collections.abc import Iterator

import atheris
from google.protobuf import message_factory

from tests.fuzz import fuzz

with atheris.instrument_imports(include=["kvstore"]):
    from kvstore.errors import ApiError
    from kvstore.pb.pool import POOL
    from kvstore.server.ports import gateway_json
    from kvstore.server.ports.gateway import ROUTES
    from kvstore.server.ports.gateway_json import parse

METHODS = [POOL.FindMethodByName(path[1:].replace("/", ".")) for path in sorted({*ROUTES.values()})]
TYPES = [message_factory.GetMessageClass(method.input_type) for method in METHODS]


def check(data: bytes) -> None:
    request_type = TYPES[sum(data[:1]) % len(TYPES)]
    try:
        requests = parse(data[1:], request_type)
    except ApiError as error:
        assert len(error.message.encode()) < 1_000
        return
    for request in requests:
        text = b"".join(gateway_json.pieces(request_type.FromString(request), len(request)))
        assert parse(text, request_type) == [request]


def examples(descriptor, depth: int = 3) -> Iterator[dict]:
    """Yield an object for each field of a message, and of the messages in it."""
    for field in descriptor.fields:
        if field.message_type is not None:
            values = [*examples(field.message_type, depth - 1)] if depth else [{}]
        elif field.enum_type is not None:
            values = [field.enum_type.values[-1].name, 2**31 - 1]
        else:
            texts = {field.TYPE_BOOL: [True], field.TYPE_BYTES: ["YQ=="], field.TYPE_STRING: ["\U0001f600"]}
            values = texts.get(field.type, [str(2**63 - 1), 1e18])
        for value in values:
            yield {field.name: [value] if field.is_repeated else value}


if __name__ == "__main__":
    seeds = [
        bytes([number]) + json.dumps(example).encode()
        for number, request_type in enumerate(TYPES)
        for example in examples(request_type.DESCRIPTOR)
    ]
    fuzz("gateway_parser", check, seeds)
