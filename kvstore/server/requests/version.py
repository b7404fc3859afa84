"""The version of etcd that a member reports. Clients choose features by it.

Kubernetes, for one, requests watch progress only from 3.5.13 on, and kubeadm refuses an etcd before 3.5.24.
A client may ask one member and then use another, so each member reports the lowest version that any has
published.
"""

from __future__ import annotations

import re
from typing import Final

from kvstore.errors import LEARNER_UNSUPPORTED, ApiError, Code
from kvstore.server.requests.calls import Call
from kvstore.server.requests.command_kinds import Member
from kvstore.storage.errors import StateError

ETCD_SERIES: Final = "3.5"
ETCD_PATCH: Final = 24
"""This release behaves as this patch release of the series. Before you raise it, check each entry of etcd's
changelog that a client can observe, and add it to the list in tests/kvstore/server/test_version.py."""
FIRST_ETCD_PATCH: Final = 1
"""Reported while the others are unknown, and for a record without `etcd_patch`."""


def learner_refusal(call: Call) -> ApiError:
    """Return the error for a call that a learner does not serve.

    etcd 3.6 changed its code. The Go client tries another member only if it gets the code of its own version.
    """
    error = LEARNER_UNSUPPORTED.error()
    match = re.match(r"(\d{1,9})\.(\d{1,9})", call.metadata("client-api-version") or "")
    if match and (int(match[1]), int(match[2])) >= (3, 6):
        error.code = Code.FAILED_PRECONDITION
    return error


def etcd_version(member: Member) -> str:
    """Return the version whose behaviour all members have. One that has never started does not count."""
    try:
        published = member.store.published_members()
    except (ApiError, StateError):  # without a state, the others are unknown
        return f"{ETCD_SERIES}.{FIRST_ETCD_PATCH}"
    others = (published.keys() & member.replica.members.keys()) - {member.replica.node_id}
    patches = [published[other].etcd_patch or FIRST_ETCD_PATCH for other in others]
    return f"{ETCD_SERIES}.{min([ETCD_PATCH, *patches])}"
