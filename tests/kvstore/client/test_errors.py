"""The errors for each gRPC status, above all for those whose outcome must stay "unknown"."""

import grpc
import pytest

from kvstore.client import (
    AppliedWithFault,
    ClientError,
    LeaseLost,
    LockTimeout,
    OutcomeUnknown,
    RequestRefused,
    Unavailable,
)
from kvstore.client.errors import classify

REFUSALS = ("INVALID_ARGUMENT", "NOT_FOUND", "FAILED_PRECONDITION", "OUT_OF_RANGE", "UNIMPLEMENTED")
PROXIES = ("UNAUTHENTICATED", "PERMISSION_DENIED", "UNIMPLEMENTED")
CODES = tuple(code.name for code in grpc.StatusCode if code is not grpc.StatusCode.OK)


def of(code: str, text: str = "x", *, is_write: bool = True, trailer: str | None = None) -> ClientError:
    return classify(code, text, endpoint="e", is_write=is_write, applied_trailer=trailer)


@pytest.mark.parametrize("code", CODES)
def test_without_an_answer_only_a_refused_connection_is_certain(code: str) -> None:
    certain = (*REFUSALS, "ALREADY_EXISTS")
    error = of(code)
    assert isinstance(error, RequestRefused if code in certain else OutcomeUnknown)
    assert error.applied == ("no" if code in certain else "unknown")
    assert not error.retryable


@pytest.mark.parametrize("code", PROXIES)
@pytest.mark.parametrize(
    "text",
    [
        "the server answered without a status of gRPC, and with 403 of HTTP",
        "Received http2 header with status: 403",
    ],
)
def test_a_proxy_may_refuse_what_a_server_has_applied(code: str, text: str) -> None:
    assert of(code, text).applied == "unknown"
    assert of(code, text, is_write=False).applied == "no"
    assert of(code, "etcdserver: permission denied").applied == "no"


def test_errors_explain_themselves() -> None:
    assert str(of("UNAVAILABLE", "etcdserver: no leader")) == (
        "unavailable, nothing was applied: etcdserver: no leader (e): "
        "that member cannot reach a majority, or an election is in progress"
    )
    assert "applied" not in str(of("UNAVAILABLE", "etcdserver: no leader", is_write=False))
    assert str(of("INVALID_ARGUMENT")) == "refused: x (e)"
    assert "may have been applied" in str(of("UNAVAILABLE"))
    faults = {kind: kind.fault for kind in (RequestRefused, Unavailable, LeaseLost, LockTimeout)}
    assert list(faults.values()) == ["request", "cluster", "cluster", "nobody"]


@pytest.mark.parametrize("code", CODES)
def test_the_trailer_is_believed(code: str) -> None:
    assert of(code, trailer="yes").applied == "yes"
    assert of(code, trailer="unknown").applied == "unknown"
    assert of(code, trailer="no").applied == "no"
    assert of(code, trailer="a word of the future").applied == "unknown"


def test_writes_that_were_not_applied_are_repeated_only_if_this_may_help() -> None:
    assert isinstance(of("UNAVAILABLE", trailer="no"), Unavailable)
    assert isinstance(of("RESOURCE_EXHAUSTED", "etcdserver: too many requests", trailer="no"), Unavailable)
    assert isinstance(of("RESOURCE_EXHAUSTED", "too much waits", trailer="no"), Unavailable)
    assert isinstance(of("RESOURCE_EXHAUSTED", "etcdserver: no space", trailer="no"), RequestRefused)
    assert isinstance(of("INVALID_ARGUMENT", trailer="no"), RequestRefused)


def test_etcd_answers_given_before_the_proposal_are_certain() -> None:
    for text in ("etcdserver: no leader", "etcdserver: too many requests"):
        for code in ("UNAVAILABLE", "UNKNOWN", "RESOURCE_EXHAUSTED"):
            assert isinstance(of(code, text), Unavailable)


@pytest.mark.parametrize("is_write", [False, True])
def test_another_member_can_do_what_a_learner_refuses(is_write: bool) -> None:
    """etcd 3.5 says UNAVAILABLE, and later releases FAILED_PRECONDITION."""
    for code in ("UNAVAILABLE", "FAILED_PRECONDITION"):
        assert isinstance(
            of(code, "etcdserver: rpc not supported for learner", is_write=is_write), Unavailable
        )


@pytest.mark.parametrize(
    ("code", "text"),
    [
        ("UNAVAILABLE", "etcdserver: request timed out"),
        ("UNAVAILABLE", "etcdserver: leader changed"),
        ("UNAVAILABLE", "etcdserver: server stopped"),
        # etcd also returns this if it reaches the quota while it applies the put.
        ("RESOURCE_EXHAUSTED", "etcdserver: mvcc: database space exceeded"),
        ("CANCELLED", "context canceled"),
    ],
)
def test_etcd_answers_that_leave_it_open(code: str, text: str) -> None:
    assert isinstance(of(code, text), OutcomeUnknown)


def test_a_request_too_large_for_grpc_was_never_read() -> None:
    for text in ("grpc: received message larger than max (9 vs. 8)", "Received message larger than max"):
        assert isinstance(of("RESOURCE_EXHAUSTED", text), RequestRefused)


@pytest.mark.parametrize("code", CODES)
def test_a_read_is_never_unknown(code: str) -> None:
    assert of(code, is_write=False).applied == "no"


def test_reads_are_repeated_when_nobody_could_serve_them() -> None:
    for code in ("UNAVAILABLE", "DEADLINE_EXCEEDED", "INTERNAL", "CANCELLED"):
        assert of(code, is_write=False).retryable
    for code in (*REFUSALS, "DATA_LOSS"):
        assert not of(code, is_write=False).retryable


def test_an_applied_write_is_not_to_be_repeated() -> None:
    error = of("ABORTED", "committed, policy unmet", trailer="yes")
    assert isinstance(error, AppliedWithFault)
    assert not error.retryable
