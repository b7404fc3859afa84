"""The findings of `quorumlog doctor`."""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple


class Section(Enum):
    """The part of the manual that explains a state: a page below docs/, and a heading in it."""

    SLOW = "disks.md", "Writes are slow"
    CONNECTIONS = "operations.md", "Connections and open files"
    TRANSACTIONS = "transactions.md", "When a transaction needs attention"
    WORKERS = "workers.md", "See workers and queues"
    RECORDS = "records.md", "Repair a record"
    GROWING = "members.md", "Add a member"
    SHRINKING = "members.md", "Remove a member"
    MEMBER_LOST = "members.md", "Replace a lost machine or disk"
    MAJORITY_LOST = "recovery.md", "The majority is lost for good"
    NOT_BEGUN = "members.md", "A new cluster does not start"
    DAMAGED = "recovery.md", "A log is damaged"
    RECOVERING = "recovery.md", "A member lost the end of its log"
    DIFFERS = "recovery.md", "A member's state differs"
    NO_SPACE = "disks.md", "No space for new writes"
    ALARMS = "store.md", "Alarms"
    ETCD_FAILURES = "etcd.md", "When something fails"
    DISK_HANGS = "disks.md", "A disk hangs"
    ACKS = "ack-policy.md", "When writes wait or fail"
    WAY_BACK = "two-data-centres.md", "The way back"
    RESTORE = "backup.md", "Restore"
    NO_CONTACT = "members.md", "Members cannot reach each other"
    CLIENT_TLS = "tls.md", "Clients"
    PEER_TLS = "tls.md", "Between members"
    CERTIFICATES = "tls.md", "New certificates"
    FAULTS = "fault-injection.md", "A single member"
    ADDRESS = "members.md", "Change an address"
    UPGRADE = "operations.md", "Restart or upgrade"

    @property
    def page(self) -> str:
        return f"docs/{self.value[0]}"

    @property
    def command(self) -> str:
        """The command that prints the page."""
        return f"`quorumlog manual {self.value[0].removesuffix('.md')}`"

    @property
    def heading(self) -> str:
        return self.value[1]


class Finding(NamedTuple):
    """A problem that an operator should know about, and what to do about it."""

    where: str
    """The member or the file; empty if it is about the whole cluster."""
    what: str
    advice: str
    section: Section | None = None
    is_urgent: bool = True
    """Clients, or data, are in danger now."""
