"""Checks before `storage upgrade` that every member has space for its state in the newest format."""

from __future__ import annotations

import asyncio
from typing import Final, NamedTuple

from kvstore.client import Client, ClientError, MemberStatus, StorageEstimate
from kvstore.mvcc.keys import FORMAT
from quorumlog_cli.commands.status import size_text
from quorumlog_cli.console.progress import Progress
from quorumlog_cli.member_status import ask_members

ESTIMATE_TIMEOUT_S: Final = 3600.0
"""A member reads its whole state, which `--timeout` is not meant for."""


class SpaceCheck(NamedTuple):
    shortfalls: list[str]
    """Reasons not to upgrade."""
    warnings: list[str]


async def check_space(client: Client) -> SpaceCheck:
    """Ask each member that has the old format. One that cannot answer only causes a warning."""
    try:
        answers, _ = await ask_members(client)
    except ClientError as error:
        return SpaceCheck([], [f"the space of the members was not checked: {error}"])
    formats = {
        endpoint: each.storage_format for endpoint, each in answers.items() if isinstance(each, MemberStatus)
    }
    check = SpaceCheck([], [])
    if set(formats.values()) != {FORMAT}:
        return check  # the upgrade itself fails, or has nothing left to do
    with Progress() as progress:
        progress.tell("computing the size of the state in the new format")
        estimates = await asyncio.gather(*(_estimate(client, endpoint) for endpoint in formats))
    for endpoint, found in (answers | dict(zip(formats, estimates, strict=True))).items():
        if not isinstance(found, StorageEstimate):
            check.warnings.append(f"the space of {endpoint} was not checked: {found}")
        elif found.upgraded_bytes > found.size_bytes:
            sizes = f"from {size_text(found.size_bytes)} to about {size_text(found.upgraded_bytes)}"
            growth = f"the state of {endpoint} will grow {sizes}"
            if lacks := shortfalls(found):
                check.shortfalls.append(f"{growth}, but {' and '.join(lacks)}")
            else:
                check.warnings.append(growth)
    return check


async def _estimate(client: Client, endpoint: str) -> StorageEstimate | ClientError:
    try:
        async with client.elsewhere([endpoint]) as member:
            return await member.storage_estimate(member.endpoints[0], timeout_s=ESTIMATE_TIMEOUT_S)
    except ClientError as error:
        return error


def shortfalls(estimate: StorageEstimate) -> list[str]:
    """Return the limits that a state would exceed by growing as estimated."""
    found = []
    if 0 < estimate.quota_bytes <= estimate.upgraded_bytes:
        found.append(f"its --quota-backend-bytes is {size_text(estimate.quota_bytes)}")
    room_bytes = estimate.room_bytes
    if room_bytes is not None and room_bytes < estimate.upgraded_bytes - estimate.size_bytes:
        found.append(f"its disk has only {size_text(room_bytes)} free above the reserve")
    return found
