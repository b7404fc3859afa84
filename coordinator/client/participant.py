"""The former names of `quorumlog.aiohttp_participant` and `quorumlog.aiohttp_check_back`."""

from quorumlog import aiohttp_check_back as check_back
from quorumlog import aiohttp_participant as participant

__all__ = ["check_back", "participant"]
