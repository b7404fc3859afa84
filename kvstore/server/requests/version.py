"""The etcd version that a member reports, which clients use to select features.

For example, Kubernetes requests watch progress only from 3.5.13 on, and kubeadm rejects etcd before 3.5.24.
A client may query one member and then use another, so each member reports the lowest published version.
"""

import re
from typing import Final

from kvstore.errors import LEARNER_UNSUPPORTED, ApiError, Code
from kvstore.server.requests.calls import Call
from kvstore.server.requests.command_kinds import Member
from kvstore.storage.errors import StateError

ETCD_SERIES: Final = "3.5"
ETCD_PATCH: Final = 24
"""The etcd patch release whose behaviour this release matches. Before raising it, check each client-visible
entry in etcd's changelog, and add it to the list in tests/kvstore/server/test_version.py."""
FIRST_ETCD_PATCH: Final = 1
"""Reported while the other members are unknown, and for a record without `etcd_patch`."""


def learner_refusal(call: Call) -> ApiError:
    """Return the error for a call that a learner does not serve.

    etcd 3.6 changed the status code. The Go client fails over only on the code that its own version uses.
    """
    error = LEARNER_UNSUPPORTED.error()
    match = re.match(r"(\d{1,9})\.(\d{1,9})", call.metadata("client-api-version") or "")
    if match and (int(match[1]), int(match[2])) >= (3, 6):
        error.code = Code.FAILED_PRECONDITION
    return error


def etcd_version(member: Member) -> str:
    """Return the highest version that all members support, ignoring members that have never started."""
    try:
        published = member.store.published_members()
    except ApiError, StateError:  # without a state, the others are unknown
        return f"{ETCD_SERIES}.{FIRST_ETCD_PATCH}"
    others = (published.keys() & member.replica.members.keys()) - {member.replica.node_id}
    patches = [published[other].etcd_patch or FIRST_ETCD_PATCH for other in others]
    return f"{ETCD_SERIES}.{min([ETCD_PATCH, *patches])}"
