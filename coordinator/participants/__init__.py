"""The services that take part in transactions: which of them the coordinator may call, when, and how."""

from coordinator.participants.admission import LONG_QUEUE, Admission, Slot
from coordinator.participants.allowed import AllowList
from coordinator.participants.client import Participants
from coordinator.participants.protocol import Answer, Request
from coordinator.participants.reports import Participant, Reports, called_by, report
from coordinator.participants.routes import address_of, route_of

__all__ = [
    "LONG_QUEUE",
    "Admission",
    "AllowList",
    "Answer",
    "Participant",
    "Participants",
    "Reports",
    "Request",
    "Slot",
    "address_of",
    "called_by",
    "report",
    "route_of",
]
