"""What a seed does to the world. A third change only speeds, a third have all faults, and the rest some."""

import asyncio
from collections import Counter
from random import Random

KINDS = ("broker", "database", "network", "function", "hang", "crash", "proxy")


class Faults:
    def __init__(self, seed):
        self.random = Random(seed)
        self.kinds = {kind for kind in KINDS if self.random.random() < (0, 1, 0.5)[seed % 3]}
        self.is_calm = not self.kinds
        """Whether there has been no fault at all."""
        self.are_over = False
        self.met = Counter()
        """By (service, number of an order): the faults that may count as a failed attempt in its table."""
        self.down = set()
        """The names of the databases, brokers and participants that are down now."""
        self._slowness = {}

    def strike(self, kind, probability):
        return kind in self.kinds and not self.are_over and self.random.random() < probability

    def delay_s(self, part, usual_s):
        """Return how long something takes now. The speed of each part changes from time to time."""
        if part not in self._slowness or self.random.random() < 0.03:
            self._slowness[part] = self.random.choice([1, 1, 1, 5, 25])
        return usual_s * self._slowness[part] * self.random.uniform(0.5, 1.5)

    async def cause_outages(self, kind, name):
        """Some outages outlast a timeout, and some a lease."""
        while kind in self.kinds:
            await asyncio.sleep(self.random.uniform(0.5, 12))
            if self.are_over:
                return
            self.down.add(name)
            await asyncio.sleep(self.random.choice([0.05, 0.5, 3, 12, 35]))
            self.down.remove(name)
