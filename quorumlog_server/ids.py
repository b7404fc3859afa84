"""Cluster and member ids. Every member derives the same ids from the settings.

Ids are stored in data directories and compared between members, so these formulas can never change.
"""

import hashlib
from collections.abc import Iterable
from typing import Final

from raft import NodeId, bootstrap

NO_TOKEN: Final = ""
"""The cluster token of a member that was forced into a new cluster, since the old token is unknown."""


def cluster_id(member_ids: Iterable[NodeId], base: bytes = b"") -> int:
    """Return the id of the cluster with these initial members.

    `base` identifies the backup from which the cluster was restored (`kvstore.snapshots.restore.Base`,
    packed). Only members that agree on both may communicate.
    """
    text = b"".join(i.to_bytes(8) for i in sorted(member_ids)) + base
    return int.from_bytes(hashlib.sha1(text, usedforsecurity=False).digest()[:8]) or 1


def member_id(peer_urls: Iterable[str], token: str) -> NodeId:
    """Return the id of the member with these peer URLs in the cluster with this token."""
    return bootstrap.founder_id(peer_urls, token)
