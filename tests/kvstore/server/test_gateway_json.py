"""The gateway's replies are those of protobuf's own JSON mapping."""

import json

import pytest
from google.protobuf.json_format import MessageToDict

from kvstore.server.ports import gateway_json
from kvstore.server.ports.gateway import ROUTES, _reply_type


def set_all(message, depth=3):
    """Give every field an extreme value."""
    for field in message.DESCRIPTOR.fields:
        held = getattr(message, field.name)
        if field.message_type is not None:
            for inner in [held.add(), held.add()] if field.is_repeated else [held]:
                inner.SetInParent()
                if depth:
                    set_all(inner, depth - 1)
            continue
        value = {
            field.TYPE_BOOL: True,
            field.TYPE_BYTES: bytes(range(256)),
            field.TYPE_STRING: '\0\x1b\x7f"\\é\u2028\U0001f600',
            field.TYPE_INT64: -(2**63),
            field.TYPE_UINT64: 2**64 - 1,
            field.TYPE_ENUM: 1 if depth % 2 else 77,
        }.get(field.type, 2**31 - 1)
        held.extend([value] * 2) if field.is_repeated else setattr(message, field.name, value)


@pytest.mark.parametrize("whole_bytes_max", [0, 1 << 30])
def test_every_field_of_every_reply(monkeypatch, whole_bytes_max):
    monkeypatch.setattr(gateway_json, "WHOLE_BYTES_MAX", whole_bytes_max)
    for path in set(ROUTES.values()):
        set_all(reply := _reply_type(path)())
        found = json.loads(b"".join(gateway_json.pieces(reply, reply.ByteSize())))
        assert json.dumps(found) == json.dumps(MessageToDict(reply, preserving_proto_field_name=True)), path
