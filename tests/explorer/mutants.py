"""Cores in which one part has other methods."""

from raft.core.raft import Raft


def mutant(part: type, **methods: object) -> type[Raft]:
    """Return a core whose instance of `part`, such as Leadership, has these methods instead of its own."""
    mutated = type(part.__name__, (part,), {"__slots__": (), **methods})

    def mutate(*parts: object) -> None:
        for one in parts:
            if type(one) is part:
                one.__class__ = mutated

    class Mutant(Raft):
        def __init__(self, *arguments, **keywords):
            super().__init__(*arguments, **keywords)
            mutate(self.follower_commit, self.recovery, self.reads)

        def become_leader(self):
            super().become_leader()
            mutate(self.leadership, self.leadership.reads, self.leadership.recovering)

    return Mutant
