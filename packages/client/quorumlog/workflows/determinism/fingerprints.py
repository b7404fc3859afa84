"""Fingerprints: the hashes of a step's inputs (see `inputs.py`) stored in a journal, salted per workflow.

One hash over all the data shows whether a replay passes the same inputs to the step. If it does not, the
other hashes show which values differ. Hashing every value separately would let anyone who reads the journal
brute-force a short secret that we did not recognize by its name. So only times, floats, small numbers and
values that are already public get their own hash. All other values are *private* and share a single hash. If
that hash differs, any of them may have changed.
"""

import json
import re
from base64 import b64encode
from collections.abc import Container, Hashable, Iterable, Iterator, Sequence
from copy import copy
from datetime import timedelta
from functools import cached_property, lru_cache, partial
from hashlib import sha256
from typing import Any, Final, NamedTuple

from ..._protocol.entries import FINGERPRINT_ORDERED, FINGERPRINT_START, Entry
from ..introspection.functions import literals_in
from ..introspection.shared_state import SharedObjects, find_shared
from ..introspection.snapshots import SnapshotCache
from ..migrations.digests import Digest
from .inputs import Description, Input, Value, bound_inputs, plain_value

_HASH_CHARACTERS: Final = 8
_TAG_CHARACTERS: Final = 4
_SMALL_NUMBER: Final = re.compile(r"-?\d{1,3}")
_JSON_SCALAR: Final = re.compile(r'"((?:[^"\\]++|\\.)*+)"|(-?\d[\d.]*)')


class Fingerprint(NamedTuple):
    """The hashes of one step's inputs. Each is "" if there is nothing to hash."""

    data: str
    locations: str
    scalars: str
    """The hash of the scalar inputs, if there are also other inputs."""
    private: str
    """The combined hash of the private values."""
    order: str
    """The hash of all values in their order, if there are several."""
    values: str
    """The concatenated hashes of the values that are not private."""
    fields: str
    """The concatenated tags (short hashes of the names) of the inputs and their fields."""
    contents: str = ""
    """The hash of the contents of the hidden inputs (`ambiguity.py`)."""

    def encode(self, *, is_ordered: bool = False) -> str:
        mark = FINGERPRINT_ORDERED if is_ordered else FINGERPRINT_START
        return ",".join((mark, *(self if self.contents else self[:-1])))

    @property
    def value_hashes(self) -> frozenset[str]:
        return _split(self.values, _HASH_CHARACTERS)

    @property
    def field_tags(self) -> frozenset[str]:
        return _split(self.fields, _TAG_CHARACTERS)


class JournalValues:
    """The strings and numbers that a workflow's function has received from its journal so far."""

    def __init__(self, gid: str, arguments: str) -> None:
        self._documents = [json.dumps(gid), arguments]
        self._unparsed, self._texts = [*self._documents], set[str]()

    def add(self, data: str) -> None:
        self._documents.append(data)
        self._unparsed.append(data)

    def __contains__(self, text: object) -> bool:
        return text in self.texts()

    def texts(self) -> set[str]:
        while self._unparsed:
            self._texts.update(iter_json_scalars(self._unparsed.pop()))
        return self._texts

    def has_substring(self, text: str) -> bool:
        return any(text in data for data in self._documents)


class Inputs:
    """The inputs of a step. Compare them immediately, since the function may mutate them later."""

    def __init__(
        self,
        journal: JournalValues,
        workflow: Any,
        digest: Digest,
        arguments: Sequence[Input],
        snapshots: SnapshotCache | None = None,
    ) -> None:
        """Collect the inputs of a call to `digest.function` from the workflow function `workflow`.

        With `snapshots`, a large container that is unchanged since an earlier step is not described again.
        """
        self.journal, self.digest, self.workflow = journal, digest, workflow
        shared = SharedObjects(workflow, digest.function)
        self.global_name = shared.name_of
        self._restricted: dict[str, Inputs] = {}
        bound = [*bound_inputs(digest.function)] if digest.function is not None else []
        if bound and self.global_name(digest.function):
            # A global function is identified by its name alone.
            bound = [Input("function", "function", digest.function)]
        self.arguments = [*bound, *arguments]
        cache_for = partial(_cache_for, snapshots, shared) if snapshots else None
        self.parts = Description(self.arguments, journal, self.global_name, cache_for=cache_for)

    def restricted_to(self, fields: str) -> Inputs:
        """Return only the inputs whose tags are in `fields`, leaving out any that a later deploy added."""
        known_tags = _split(fields, _TAG_CHARACTERS)
        if self.parts.fields <= known_tags:
            return self
        if fields not in self._restricted:
            other = self._restricted[fields] = copy(self)
            other._restricted, other.parts = (
                {},
                Description(self.arguments, self.journal, self.global_name, known_tags),
            )
            vars(other).pop("fingerprint", None)
        return self._restricted[fields]

    @property
    def all_values(self) -> list[Value]:
        hidden = [value for values in self.parts.hidden.values() for value in values if type(value) is str]
        return [*self.parts.values, *self.parts.keys, *map(plain_value, hidden)]

    def is_scalar(self, argument: Input) -> bool:
        """Return whether an input has no container in its data."""
        return self.parts.data.get(argument.key, "?")[-1] not in "]}>)"

    def are_shared(self, inputs: Sequence[Input]) -> bool:
        """Return whether all of `inputs` are shared state. This is too slow to run for every step."""
        if any((self.is_scalar(item) or item.is_constant) and item.holder is None for item in inputs):
            return False
        ids = {
            id(item.value if item.holder is None or not self.is_scalar(item) else item.holder)
            for item in inputs
        }
        return find_shared(ids, [self.workflow], [self.digest.function]) == ids

    @cached_property
    def fingerprint(self) -> Fingerprint:
        parts = self.parts
        data = self.hash(sorted(parts.data.items()))
        scalars = sorted(item for item in parts.data.items() if item[1][-1] not in "]}>)")
        private, values = list[str](), set[str]()
        for value in parts.values:
            if self.is_private(value):
                private.append(value.text)
            else:
                values.add(self.hash_value(value))
        return Fingerprint(
            data,
            self.hash([("", data), *(("", name) for name in sorted(parts.locations))])
            if parts.locations
            else "",
            self.hash(scalars) if len(scalars) < len(parts.data) else "",
            self.hash_combined(private),
            self.hash([("", value.text) for value in parts.values]) if len(parts.values) > 1 else "",
            "".join(sorted(values)),
            "".join(sorted(parts.fields)),
        )

    def is_private(self, value: Value) -> bool:
        """Return whether a value might be a secret."""
        if value.kind is list or issubclass(value.kind, bytes | bytearray):
            return True
        if value.is_time or issubclass(value.kind, float | timedelta) or _SMALL_NUMBER.fullmatch(value.text):
            return False
        return value.text not in literals_in(self.workflow) and value.text not in self.journal

    def journal_has_hash(self, hashes: Container[str]) -> bool:
        """Return whether any of `hashes` matches a value in the journal."""
        return any(self.hash([("", text)]) in hashes for text in self.journal.texts())

    def hash_value(self, value: Value) -> str:
        return self.hash([("", value.text)])

    def hash_combined(self, texts: Sequence[str]) -> str:
        return self.hash([("", text) for text in sorted(texts)]) if texts else ""

    def hash(self, items: Iterable[tuple[str, str]]) -> str:
        salted = "".join([self.digest.salt, *[f"\0{key}\0{len(text)}\0{text}" for key, text in items]])
        return b64encode(sha256(salted.encode(errors="surrogatepass")).digest()[:6]).decode()


def _cache_for(
    snapshots: SnapshotCache, shared: SharedObjects, container: object, ancestor_ids: Sequence[int]
) -> dict[Hashable, Any] | None:
    """Return a cache for a large container's description, if that depends only on its contents."""
    snapshot = snapshots.get_if_repeated(container, shared)
    if snapshot and snapshot.is_complete and snapshot.ids.isdisjoint([*ancestor_ids, *shared.names]):
        return snapshot.derived
    return None


def fingerprint_of(entry: Entry) -> Fingerprint | None:
    return _decode(entry.sibling) if entry.sibling.startswith(FINGERPRINT_START) else None


@lru_cache(1_024)
def _decode(text: str) -> Fingerprint:
    _mark, *hashes = text.split(",")
    return Fingerprint(*hashes[: len(Fingerprint._fields)])


def iter_json_scalars(data: str) -> Iterator[str]:
    for text, number in _JSON_SCALAR.findall(data):
        yield json.loads(f'"{text}"', strict=False) if "\\" in text else text or number


@lru_cache(1_024)
def _split(joined: str, length: int) -> frozenset[str]:
    return frozenset(joined[start : start + length] for start in range(0, len(joined), length))
