"""Messages and stubs for plain grpcio: DTM's service, and a bank. protoc compiles them on import."""

import json
from typing import Any

import grpc

from quorumlog._protocol.payloads import as_bytes, read_payload

dtm, dtm_services = grpc.protos_and_services("tests/support/grpc_protos/dtm.proto")
bank, bank_services = grpc.protos_and_services("tests/support/grpc_protos/bank.proto")


def request_of(wire: dict[str, Any]) -> Any:
    """Return the request that a client of DTM would send over gRPC in place of this JSON."""
    options = dtm.Options(
        wait=wire.get("wait_result"),
        headers=wire.get("branch_headers"),
        **{
            name: wire.get(name)
            for name in ("timeout_to_fail", "retry_interval", "request_timeout", "retry_limit")
        },
    )
    return dtm.Request(
        id=wire["gid"],
        type=wire["trans_type"],
        options=options,
        custom=wire.get("custom_data"),
        payloads=[as_bytes(read_payload(each, "a payload")) for each in wire.get("payloads", ())],
        check_back=wire.get("query_prepared"),
        steps=json.dumps(wire.get("steps")),
    )
