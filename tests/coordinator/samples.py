"""Requests, records and states that several tests use."""

from coordinator.clashes import Clash
from coordinator.cluster import AckPolicy, Cluster, Fault, Member
from coordinator.participants.protocol import Request
from coordinator.storage.workflows import Schedule
from coordinator.transaction import (
    Branch,
    Call,
    CallKey,
    CallStatus,
    Effects,
    Options,
    Result,
    Status,
    Transaction,
)
from quorumlog._protocol.trace_context import TraceContext

DEGRADED = Cluster(
    node="n1",
    leader="n2",
    term=7,
    commit_index=1200,
    members=[
        Member(name="n1", role="voter", is_reachable=True, lag_entries=0),
        Member(name="n2", role="leader", is_reachable=True, lag_entries=0),
        Member(name="n3", role="voter", is_reachable=False, lag_entries=31),
    ],
    ack_policy=AckPolicy(state="degraded", replicas=2, rules=[], on_timeout="degrade", is_satisfiable=False),
    faults=[Fault(source="n1", target="n3", is_cut=True, delay_ms=0, loss_percent=0)],
)


URL = "http://a.example/do"
SAGA = {"gid": "s", "trans_type": "saga", "steps": [{"action": URL, "compensate": URL}], "payloads": ["{}"]}


FULL = Transaction(
    gid="g",
    model="msg",
    status=Status.SUBMITTED,
    began=1,
    created_unix_ms=1,
    options=Options(delay_s=1),
    branches=[Branch("01", {"action": "http://a/"}), Branch("02", {"then": "http://a/"})],
    calls={
        CallKey("01", "action"): Call(
            CallStatus.SUCCEED,
            failures=6,
            running_since=1,
            executor=("n1", 1),
            retry_at=1,
            last_result=Result.LOST,
            ended_unix_ms=1,
            is_write_ahead=True,
            repair="done",
            question="01-5f3a9c2e",
            answer="skip",
            harmless=1,
            repaired_by="5f3a9c2e0b1d",
            clash=Clash.PENDING,
        )
    },
    query_prepared="http://b/",
    custom_data="{}",
    protocol="http",
    digest="d",
    payload_digest="0123abcd",
    payload_times="cdef0123",
    canonical_digest="fedcba9876543210",
    canonical_payload_digest="4567abcd",
    fingerprint_hash="0123abcd" * 3,
    can_look_up=1,
    earlier_digest="89abcdef",
    attempt_digests={"d": "0123abcd"},
    restored_unix_s=1,
    needs_tries=True,
    effects=Effects.UNEXPECTED,
    tags=("t",),
    rollback_reason="r",
    attempts=1,
    due=1,
    updated_unix_ms=1,
    finished_unix_ms=1,
    created_steady_ms=1,
    finished_steady_ms=1,
    is_stopped=True,
    owner=7,
    last_error="t",
    service="shop",
    started_by="p",
    trace=TraceContext(f"00-{1:032}-{1:016}-01", "a=1"),
    redirects={CallKey("01", "action"): "http://c/"},
)
"""A transaction without any default value."""


TENTH = Schedule("shop", "report", "[[], {}]", "@every 10m", "UTC", "last")


def request_to(url, **others):
    fields = {
        "gid": "g1",
        "trans_type": "saga",
        "branch_id": "01",
        "op": "action",
        "payload": "",
        "headers": {},
        "timeout_s": 60,
        "epoch": 7,
        "attempt": 2,
    }
    return Request(url=url, **(fields | others))
