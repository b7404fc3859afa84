"""What `quorumlog doctor` has seen of a cluster."""

from kvstore.client import Header, Member, MemberStatus
from quorumlog_cli.doctor.observations import Observation

MEMBERS = tuple(Member(i, f"n{i}", (f"http://h{i}:2380",), (f"http://h{i}:2379",), False) for i in (1, 2, 3))


def seen(
    member: int, *errors: str, leader: int = 1, applied: int = 100_000, release: str = "", **fields
) -> Observation:
    header = Header(7, member, 1, 1)
    status = MemberStatus(header, "3.5.1", 1, 1, leader, 100_000, 1, applied, False, errors, release)
    return Observation(f"h{member}:2379", status, **fields)
