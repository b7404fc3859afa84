"""Records the archive that test_stored_format.py reads, from a real member.

    python -m tests.server.archive.record DIRECTORY

Run it once for each new version of the format. Never replace an archive that was recorded earlier.
"""

import asyncio
import json
import sys
import tempfile
from pathlib import Path
from unittest.mock import patch

from kvstore.client import Client
from quorumlog_server.archive.archiver import Archiver
from tests.server.archive.archives import surveyed
from tests.support.cluster.cluster import wait_until
from tests.support.members import config_for, running, served


async def archive(client: Client, directory: Path) -> None:
    """Bring the archive up to date, with a new base."""
    revision, bases = (await client.put("last", "")).header.revision, len(list(directory.glob("*.qbase")))

    async def is_done() -> bool:
        survey = surveyed(directory)
        has_base = len(list(directory.glob("*.qbase"))) > bases
        return has_base and survey.plan is not None and survey.plan.moment.revision >= revision

    archiver = Archiver(client, str(directory), base_interval_s=0.5, retention_s=1000)
    task = asyncio.create_task(archiver.run())
    await wait_until(is_done, "the archive is up to date")
    task.cancel()
    await asyncio.wait([task])


async def record(directory: Path, data: Path) -> None:
    directory.mkdir(parents=True)
    config = config_for(data)
    async with running(config), Client(config.advertise_client_urls) as client:
        await served(client)
        await client.put("first", "v" * 2000)
        await archive(client, directory)
        await client.put("leased", "v" * 2000, lease=await client.lease_grant(3600, lease_id=7))
        await asyncio.gather(*(client.put(f"batch/{number}", "v") for number in range(5)))
        await client.auth.user_add("root", "secret")
        await client.auth.user_grant_role("root", "root")
        await client.auth.enable()
        async with Client(client.endpoints, user="root", password="secret") as root:
            await archive(root, directory)
            await root.delete_prefix("batch/")
            await archive(root, directory)
            last = (await root.get_prefix("")).header.revision
            hashes = {
                revision: (await root.hash_kv(root.endpoints[0], revision=revision)).hash
                for revision in range(3, last + 1)
            }
    (directory / "lock").unlink()
    (directory / "hashes.json").write_text(json.dumps(hashes, indent=1) + "\n")


if __name__ == "__main__":
    # Otherwise a new cluster would begin with the newest storage format.
    with (
        tempfile.TemporaryDirectory() as scratch,
        patch("kvstore.tasks.publication.is_new_cluster") as is_new,
    ):
        is_new.return_value = False
        asyncio.run(record(Path(sys.argv[1]), Path(scratch) / "data"))
