"""Reads a dump of all keys, as printed by `quorumlog get --from-key '' -o json` or by etcdctl."""

import json

from kvstore.checking.acknowledged import State
from kvstore.checking.history import Kv
from kvstore.checking.json_fields import FieldError, Fields
from quorumlog._text.files import decoded, parse


class StateUnreadable(ValueError):
    """The file is not a complete dump of all keys and must be recreated."""


def parse_state(text: bytes, name: str) -> State:
    """Parse the file. Raises StateUnreadable. Unknown fields are ignored: etcd has more than quorumlog."""
    try:
        fields = Fields(parse(json.loads, decoded(text)), "")
        revision = fields.object("header").number("revision", low=1)
        if fields.flag("more"):
            raise FieldError("more", "the dump is incomplete because it was read with a limit")
        kvs = {kv.key: kv for kv in (_kv(one) for one in fields.objects("kvs", len(text)))}
    except FieldError as error:
        where = f", field {error.field!r}" if error.field else ""
        raise StateUnreadable(f"{name}{where}: {error}") from None
    except ValueError, RecursionError:
        raise StateUnreadable(f"{name} is not the output of `get --from-key '' -o json`") from None
    return State(name, revision, kvs, is_file=True)


def _kv(fields: Fields) -> Kv:
    return Kv(
        fields.base64("key"),
        fields.base64("value", b""),  # as in etcd, empty and zero fields are omitted
        fields.number("create_revision"),
        fields.number("mod_revision"),
        fields.number("version"),
        fields.number("lease", low=-(2**63), default=0),
    )
