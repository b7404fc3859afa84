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
    packed,
    redeliveries,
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
    create: Callable[[Path], Awaitable[Any]]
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
)
