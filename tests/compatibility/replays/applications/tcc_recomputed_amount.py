"""A job pays an instalment of a debt. When it is retried, less is owed."""

from quorumlog import SyncCoordinator, Tcc
from tests.compatibility.replays.applications._shop import URL, final_status, ledger, reporting, serve

serve()
for attempt in ("first", "retry"):
    with reporting(attempt), SyncCoordinator() as coordinator, coordinator.tcc(Tcc(gid="march")) as tries:
        owed = 100 - sum(int(entry.split()[-1]) for entry in ledger() if entry.startswith("confirm"))
        tries.call(f"{URL}/pay", payload={"amount": min(owed, 60)})
    print(final_status("march"), ledger())
