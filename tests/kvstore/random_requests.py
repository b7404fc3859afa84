"""Requests drawn from one seed: few keys, so that they collide, and large deletes in every order.

For histories of thousands of them, which know the state that they meet. Property tests have
`tests.kvstore.strategies`.
"""

from copy import copy
from random import Random
from typing import Any

from kvstore.errors import ApiError
from kvstore.pb.rpc_pb2 import (
    CompactionRequest,
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from kvstore.validation import check_txn, is_read_only
from tests.kvstore.model import Model
from tests.kvstore.strategies import KEYS

MORE_KEYS = [b"a\x00\x00", b"a\x00\xff", b"abc", b"a\xff\xff", b"\x00\x00", b"\x00\xff", b"\xff\x00"]
MORE_KEYS += [b"c", b"ca", b"d", b"\x01", b"k", b"m", b"mdoom/", b"r"]
VALUES = [b"", b"v", b"w", b"\x00", b"\xff" * 3, b"x" * 300]
ALL = b"\x00"
"""As key and as range_end it means all keys."""
DEPTH_MAX = 3
OPS_MAX = 128

_COMPARED = {
    Compare.VERSION: "version",
    Compare.CREATE: "create_revision",
    Compare.MOD: "mod_revision",
}


class Requests:
    def __init__(self, random: Random, model: Model, *, for_etcd: bool = False) -> None:
        """`for_etcd`: leave out what makes etcd 3.5.1 panic, ignore_value for a key that the txn has
        deleted."""
        self.random = random
        self.model = model
        self.for_etcd = for_etcd
        known = [*KEYS, *MORE_KEYS]
        self.keys = random.sample(known, random.randint(4, len(known)))
        if random.random() < 0.3:
            self.keys += [b"n%03d" % i for i in range(random.choice([10, 60]))]
        self.deletes = random.choice([0.08, 0.08, 0.16, 0.32])

    def beside(self, random: Random, model: Model) -> Requests:
        """Return a request for the same keys that reads another state."""
        other = copy(self)
        other.random, other.model = random, model
        return other

    # -- fields

    def key(self) -> bytes:
        return self.random.choice(self.keys)

    def end(self, ranges: float) -> bytes:
        """`ranges`: how many of the ops certainly name a range."""
        random = self.random
        if random.random() < ranges:
            return random.choice([ALL, ALL, b"b", b"c", b"\xff", self.key(), self.key() + b"\x00"])
        return random.choice([b"", b"", self.key()])

    def revision(self) -> int:
        random, now, compacted = self.random, self.model.revision, self.model.compacted
        pick = random.random()
        if pick < 0.35:
            return 0
        if pick < 0.8:
            return random.randint(max(compacted, 0), now)
        return random.choice([now, now - 1, now + 1, compacted - 1, compacted, compacted + 1, -1, 1])

    def bound(self) -> int:
        return 0 if self.random.random() < 0.85 else self.random.randint(1, self.model.revision + 1)

    # -- reads

    def range(self) -> RangeRequest:
        random = self.random
        request = RangeRequest(
            key=self.key(),
            range_end=self.end(0.8),
            revision=self.revision(),
            limit=random.choice([0, 0, 0, 1, 2, 3, 7, -1, 2**63 - 1]),
            keys_only=random.random() < 0.1,
            count_only=random.random() < 0.15,
            min_mod_revision=self.bound(),
            max_mod_revision=self.bound(),
            min_create_revision=self.bound(),
            max_create_revision=self.bound(),
        )
        if random.random() < 0.3:
            request.sort_order, request.sort_target = random.randint(0, 2), random.randint(0, 4)  # type: ignore[assignment]
        if random.random() < 0.3:
            request.key = request.range_end = ALL
        return request

    def read(self) -> RangeRequest | TxnRequest:
        return self.range() if self.random.random() < 0.75 else self.txn(reads_only=True)

    # -- writes

    def put(self, *, in_txn: bool = False) -> PutRequest:
        random = self.random
        request = PutRequest(key=self.key(), value=random.choice(VALUES), prev_kv=random.random() < 0.4)
        if not (in_txn and self.for_etcd):
            pick = random.random()
            if pick < 0.06:
                request.value, request.ignore_value = b"", True
            elif pick < 0.1:
                request.ignore_lease = True
        return request

    def delete(self) -> DeleteRangeRequest:
        random = self.random
        request = DeleteRangeRequest(key=self.key(), range_end=self.end(0.75), prev_kv=random.random() < 0.2)
        if random.random() < 0.15:
            request.key = request.range_end = ALL
        return request

    def compaction(self) -> CompactionRequest:
        back = self.random.choice([0, 0, 1, 2, 5, 10, 30, -1])
        return CompactionRequest(revision=self.model.revision - back)

    def write(self) -> Any:
        pick = self.random.random()
        if pick < 0.5:
            return self.put()
        if pick < 0.5 + self.deletes:
            return self.delete()
        if pick < 0.93:
            return self.writing_txn()
        return self.compaction()

    # -- txns

    def writing_txn(self) -> TxnRequest:
        """Return a valid txn."""
        while True:
            request = self.deleting_txn() if self.random.random() < 0.35 else self.txn()
            try:
                check_txn(request, OPS_MAX)
            except ApiError:
                continue
            if not is_read_only(request):
                return request

    def txn(self, *, reads_only: bool = False, depth: int = 0) -> TxnRequest:
        random = self.random
        branches = [
            [self._op(reads_only, depth) for _ in range(random.randint(0, 2 if depth else 5))]
            for _ in range(2)
        ]
        compares = [self.compare() for _ in range(random.choice([0, 0, 1, 2]))]
        return TxnRequest(compare=compares, success=branches[0], failure=branches[1])

    def _op(self, reads_only: bool, depth: int) -> RequestOp:
        random = self.random
        pick = random.random()
        if depth < DEPTH_MAX and pick < 0.2:
            return RequestOp(request_txn=self.txn(reads_only=reads_only, depth=depth + 1))
        if reads_only or pick < 0.45:
            request = self.range()
            if random.random() < 0.7:  # one that is refused spoils the whole txn
                revision = random.randint(max(self.model.compacted, 1), self.model.revision)
                request.revision = random.choice([0, revision])
            return RequestOp(request_range=request)
        if pick < 0.75:
            return RequestOp(request_put=self.put(in_txn=True))
        return RequestOp(request_delete_range=self.delete())

    def compare(self) -> Compare:
        random = self.random
        compare = Compare(
            key=self.key(),
            range_end=self.end(0.2) if random.random() < 0.3 else b"",
            result=random.randint(0, 3),  # type: ignore[arg-type]
            target=random.randint(0, 3),  # type: ignore[arg-type]
        )
        if compare.target == Compare.VALUE:
            compare.value = random.choice(VALUES)
        else:
            number = random.choice([0, 1, 2, random.randint(0, self.model.revision + 1)])
            setattr(compare, _COMPARED[compare.target], number)
        return compare

    def deleting_txn(self) -> TxnRequest:
        """Delete ranges of what the txn itself has written, and of what was there, in every order."""
        random = self.random
        keys = random.sample(self.keys, len(self.keys))
        if random.random() < 0.4:
            pivot = self.key()
            puts = [PutRequest(key=key) for key in keys if key >= pivot]
            return TxnRequest(success=[_child(*puts), _delete(pivot, ALL), _delete(ALL, pivot)])
        ops = []
        for _ in range(random.randint(2, 7)):
            pick = random.random()
            if pick < 0.5 and keys:
                some, keys = keys[:4], keys[4:]
                ops.append(_child(*(PutRequest(key=key, value=random.choice(VALUES)) for key in some)))
            elif pick < 0.9:
                low, high = sorted([self.key(), self.key()])
                delete = _delete(low, random.choice([high, ALL, ALL]))
                in_child = RequestOp(request_txn=TxnRequest(success=[delete]))
                ops.append(random.choice([delete, in_child]))
            else:
                ops.append(self._op(reads_only=False, depth=0))
        return TxnRequest(success=ops)


def _delete(key: bytes, end: bytes) -> RequestOp:
    return RequestOp(request_delete_range=DeleteRangeRequest(key=key, range_end=end))


def _child(*puts: PutRequest) -> RequestOp:
    return RequestOp(request_txn=TxnRequest(success=[RequestOp(request_put=put) for put in puts]))
