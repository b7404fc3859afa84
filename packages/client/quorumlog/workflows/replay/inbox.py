"""The events and messages delivered to a workflow from its journal."""

from collections import defaultdict
from collections.abc import Iterator
from heapq import heappop, heappush

from ..._protocol.entries import Entry


class Inbox:
    """A workflow's events, which can be read repeatedly, and messages, which are received once, in order."""

    def __init__(self) -> None:
        self._events: dict[str, tuple[int, Entry]] = {}
        """The events by name, each with its position in the journal."""
        self._messages: defaultdict[str, list[tuple[int, int, Entry]]] = defaultdict(list)
        """A heap of unreceived messages for each name, with their numbers and positions."""
        self._numbers: set[str] = set()
        self._taken: dict[str, tuple[int, int, Entry]] = {}
        """The received messages, by wait id."""

    @property
    def received(self) -> int:
        return len(self._taken)

    @property
    def received_bytes(self) -> int:
        return sum(len(entry.data.encode()) for *_, entry in self._taken.values())

    def add(self, position: int, entry: Entry) -> None:
        """Add an event or a message. Copies made by `continue_as_new` may be duplicates or follow newer
        messages."""
        if entry.kind == "event":
            self._events.setdefault(entry.name, (position, entry))
        elif entry.id not in self._numbers:
            self._numbers.add(entry.id)
            heappush(self._messages[entry.name], (int(entry.id), position, entry))

    def has(self, kind: str, name: str) -> bool:
        """Return whether there is an event, or an unreceived message, with this name."""
        return name in self._events if kind == "event" else bool(self._messages.get(name))

    def take(self, wait: Entry, *, before: int | None) -> Entry | None:
        """Return the event or the message for a wait, if it arrived before the position `before`."""
        if wait.type == "event":
            position, entry = self._events.get(wait.name, (0, None))
            return entry if before is None or position < before else None
        queue = self._messages.get(wait.name)
        if not queue or (before is not None and queue[0][1] > before):
            return None
        *_, entry = self._taken[wait.id] = heappop(queue)
        return entry

    def put_back(self, wait_id: str) -> bool:
        """Requeue the message taken by a wait, and return whether there was one."""
        if taken := self._taken.pop(wait_id, None):
            heappush(self._messages[taken[2].name], taken)
        return taken is not None

    def remaining(self) -> Iterator[Entry]:
        """Yield all events, and the messages that were not received."""
        yield from (entry for _, entry in self._events.values())
        yield from (entry for queue in self._messages.values() for *_, entry in sorted(queue))
