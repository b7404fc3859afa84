"""Each scenario fills a directory with stored data, and returns the answers that later releases must give."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from tests.compatibility import DATA, archives
from tests.compatibility.scenarios import (
    checked,
    embedded,
    fingerprints,
    grpc_steps,
    journals,
    packed,
    redeliveries,
    rows,
    services,
    sessions,
    store,
    transactions,
    users,
    values,
)
from tests.support.releases import Release, since


class Scenario(NamedTuple):
    name: str
    create: Callable[[Path], Awaitable[Any]] | None
    """None for data of a form that the current code no longer writes."""
    releases: tuple[Release, ...]
    """The releases that have recorded it."""

    def archive(self, data: Path) -> Path:
        return data / f"{self.name}.tar.xz"

    def unpack(self, release: Release, directory: Path) -> Any:
        """Extract what a release stored, and return its answers."""
        return archives.unpack(self.archive(DATA / release.version), directory)


STORE = Scenario("store", store.create, since("0.1.0"))
TRANSACTIONS = Scenario("transactions", transactions.create, since("0.2.0"))
SHOP = Scenario("shop", partial(services.create, "shop"), since("0.3.0"))
BANK = Scenario("bank", partial(services.create, "bank"), since("0.4.0"))
USERS = Scenario("users", users.create, since("0.4.0"))
SESSIONS = Scenario("sessions", sessions.create, since("0.5.0"))
DEPOT = Scenario("depot", partial(services.create, "depot"), since("0.5.0"))
VALUES = Scenario("values", values.create, since("0.6.0"))
LENDING = Scenario("lending", embedded.create, since("0.6.0"))
PACKED = Scenario("packed", packed.create, since("0.7.0"))
FINGERPRINTS = Scenario("fingerprints", fingerprints.create, since("0.8.0"))
CHECKED = Scenario("checked", checked.create, since("0.8.0"))
REDELIVERIES = Scenario("redeliveries", redeliveries.create, since("0.9.0"))
GRPC_STEPS = Scenario("grpc_steps", grpc_steps.create, since("0.10.0"))
ROWS = Scenario("rows", rows.create, since("0.14.0"))
JOURNALS = Scenario("journals", journals.create, since("0.4.0"))


def _once(name: str, version: str) -> Scenario:
    return Scenario(name, None, since(version)[:1])


SCHEDULES = _once("schedules", "0.3.0")
"""No files, but cron expressions: each with a zone, a time, and when it is due until and after that."""
DOCUMENTS = _once("documents", "0.5.0")
"""A member in storage format 2, whose JSON documents fit its quota only because they are compressed."""
JSON_MACHINE = _once("json_machine", "0.5.0")
"""A member with a `JsonMachine` without a version. One of its commands has raised an exception."""
INTEGER_KEY = _once("integer_key", "0.5.0")
"""A member with a `JsonMachine` that has stopped, since its release could not store an integer key."""
CONSUMER = _once("consumer", "0.10.0")
"""The table of a consumer with a URL. Calls have hung or failed, before and after their effect."""
CONSUMER_REVERSING = _once("consumer_reversing", "0.10.0")
"""The same with a check-back and a reversal, which have not been answered."""
CONSUMER_BATCH = _once("consumer_batch", "0.11.0")
"""The table of a consumer with a function, which has committed a batch but not recorded its results."""

SCENARIOS = (
    STORE,
    TRANSACTIONS,
    SHOP,
    BANK,
    USERS,
    SESSIONS,
    DEPOT,
    VALUES,
    LENDING,
    PACKED,
    FINGERPRINTS,
    CHECKED,
    REDELIVERIES,
    GRPC_STEPS,
    ROWS,
    JOURNALS,
    SCHEDULES,
    DOCUMENTS,
    JSON_MACHINE,
    INTEGER_KEY,
    CONSUMER,
    CONSUMER_REVERSING,
    CONSUMER_BATCH,
)
