"""The requests of bench/load.py: a mix of operations, a distribution of keys, and a range of value sizes."""

import math
import random
from collections.abc import Callable
from dataclasses import dataclass
from itertools import accumulate
from typing import Final

from kvstore.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)
from quorumlog_cli.bench.workload import DELETE, PUT, RANGE, TXN, Request, Requests, key

OPS: Final = ("put", "get", "txn", "delete", "range")

KEYS_MAX: Final = 10**8

VALUE_BYTES_MAX: Final = 1024 * 1024
"""Both stores accept requests of up to 1.5 MiB."""

_END = b"bench0"
"""The end of a range over all keys: "0" follows "/"."""


@dataclass(frozen=True, slots=True)
class Mix:
    """The relative shares of operations. They need not add up to 100."""

    shares: tuple[tuple[str, float], ...]

    @classmethod
    def parse(cls, text: str) -> Mix:
        """Parse "put", "mixed" (puts and gets, half and half) or "put=50,get=45,txn=5". Raises ValueError."""
        if text == "mixed":
            text = "put=50,get=50"
        if "=" not in text:
            text += "=1"
        shares: dict[str, float] = {}
        for part in text.split(","):
            name, _, number = part.partition("=")
            name = name.strip()
            try:
                share = float(number)
            except ValueError:
                share = -1.0
            if name not in OPS or name in shares or not 0 < share < math.inf:
                raise ValueError(
                    f"workload {text}: expected comma-separated OP=SHARE pairs with positive shares, "
                    f"using each of {', '.join(OPS)} at most once"
                )
            shares[name] = share
        return cls(tuple(shares.items()))

    @property
    def ops(self) -> tuple[str, ...]:
        return tuple(name for name, _ in self.shares)

    @property
    def only(self) -> str | None:
        """The operation, if there is only one."""
        return self.ops[0] if len(self.shares) == 1 else None

    def __str__(self) -> str:
        return self.only or ",".join(f"{name}={share:g}" for name, share in self.shares)


@dataclass(frozen=True, slots=True)
class ValueSize:
    """Sizes from `low` to `high` bytes, all equally likely."""

    low: int = 256
    high: int = 256

    @classmethod
    def parse(cls, text: str) -> ValueSize:
        """Parse "256" or "100-1000". Raises ValueError."""
        low, dash, high = text.partition("-")
        try:
            size = cls(int(low), int(high if dash else low))
        except ValueError:
            size = cls(1, 0)
        if not 0 <= size.low <= size.high <= VALUE_BYTES_MAX:
            raise ValueError(f"value size {text}: expected BYTES or LOW-HIGH, at most {VALUE_BYTES_MAX}")
        return size

    def __str__(self) -> str:
        return str(self.low) if self.low == self.high else f"{self.low}-{self.high}"


class Zipf:
    """Draws numbers k from 0 to n-1, with probabilities proportional to 1 / (k+1)**exponent.

    Rejection-inversion (Hörmann and Derflinger 1996) needs no table, so 10**8 keys cost no memory.
    """

    def __init__(self, n: int, exponent: float, rng: random.Random) -> None:
        self._n, self._exponent, self._random = n, exponent, rng.random
        self._low = self._integral(1.5) - 1.0
        self._high = self._integral(n + 0.5)
        self._squeeze = 2.0 - self._inverse(self._integral(2.5) - 2.0**-exponent)

    def __call__(self) -> int:
        while True:
            u = self._high + self._random() * (self._low - self._high)
            x = self._inverse(u)
            k = max(1, min(self._n, int(x + 0.5)))
            if k - x <= self._squeeze or u >= self._integral(k + 0.5) - k**-self._exponent:
                return k - 1

    def _integral(self, x: float) -> float:
        """The integral of t**-exponent from 1 to x."""
        if self._exponent == 1.0:
            return math.log(x)
        return float((x ** (1.0 - self._exponent) - 1.0) / (1.0 - self._exponent))

    def _inverse(self, y: float) -> float:
        if self._exponent == 1.0:
            return math.exp(y)
        return float(max(0.0, 1.0 + y * (1.0 - self._exponent)) ** (1.0 / (1.0 - self._exponent)))


@dataclass(frozen=True, slots=True)
class Keys:
    """Chooses among `count` keys: by Zipf's law if `zipf` is above 0, and otherwise uniformly."""

    count: int = 1000
    zipf: float = 0.0

    @classmethod
    def parse(cls, count: int, distribution: str) -> Keys:
        """Parse "uniform", "zipf" (exponent 0.99, as in YCSB) or "zipf:EXPONENT". Raises ValueError."""
        name, _, exponent = distribution.partition(":")
        try:
            zipf = {"uniform": 0.0, "zipf": float(exponent or 0.99)}[name]
        except KeyError, ValueError:
            zipf = -1.0
        if not 0 <= zipf <= 10 or (name == "uniform" and exponent) or (name == "zipf" and not zipf):
            raise ValueError(f"key distribution {distribution}: use uniform, zipf or zipf:EXPONENT (max 10)")
        if not 1 <= count <= KEYS_MAX:
            raise ValueError(f"{count} keys: the count must be between 1 and {KEYS_MAX}")
        return cls(count, zipf)

    def chooser(self, rng: random.Random) -> Callable[[], int]:
        if not self.zipf or self.count == 1:
            return lambda: rng.randrange(self.count)
        rank = Zipf(self.count, self.zipf, rng)
        # Scatter the popular keys. A step that is coprime to the count still reaches every key once.
        step = self.count * 5 // 8 + 1
        while math.gcd(step, self.count) != 1:
            step += 1
        return lambda: rank() * step % self.count

    def __str__(self) -> str:
        return f"zipf:{self.zipf:g}" if self.zipf else "uniform"


class MixedRequests(Requests):
    """Generates the requests of a mix. The same seed gives the same requests."""

    def __init__(
        self,
        mix: Mix,
        keys: Keys,
        size: ValueSize,
        *,
        range_keys: int = 10,
        serializable: bool = False,
        seed: int = 0,
    ) -> None:
        super().__init__(size.high, keys=keys.count, seed=seed)
        self._size = size
        self._range_keys, self._serializable = range_keys, serializable
        self._choose = keys.chooser(self._rng)
        makers: dict[str, Callable[[int], Request]] = {
            "put": lambda i: Request("put", PUT, self._put(i).SerializeToString()),
            "get": lambda i: Request("get", RANGE, self._get(i).SerializeToString()),
            "txn": lambda i: Request("txn", TXN, self._txn(i).SerializeToString()),
            "delete": lambda i: Request("delete", DELETE, DeleteRangeRequest(key=key(i)).SerializeToString()),
            "range": lambda i: Request("range", RANGE, self._range(i).SerializeToString()),
        }
        self._makers = [makers[name] for name in mix.ops]
        self._shares = list(accumulate(share for _, share in mix.shares))

    def __call__(self) -> Request:
        number = self._choose()
        if len(self._makers) == 1:
            return self._makers[0](number)
        (make,) = self._rng.choices(self._makers, cum_weights=self._shares)
        return make(number)

    def _value_bytes(self) -> int:
        return self._rng.randint(self._size.low, self._size.high)

    def _get(self, number: int) -> RangeRequest:
        return RangeRequest(key=key(number), serializable=self._serializable)

    def _range(self, number: int) -> RangeRequest:
        end = number + self._range_keys
        return RangeRequest(
            key=key(number),
            range_end=key(end) if end < KEYS_MAX else _END,
            serializable=self._serializable,
        )

    def _txn(self, number: int) -> TxnRequest:
        """Read and overwrite the key if it exists, and otherwise create it."""
        exists = Compare(key=key(number), target=Compare.VERSION, result=Compare.GREATER, version=0)
        read = RequestOp(request_range=RangeRequest(key=key(number)))
        write = RequestOp(request_put=self._put(number))
        return TxnRequest(compare=[exists], success=[read, write], failure=[write])
