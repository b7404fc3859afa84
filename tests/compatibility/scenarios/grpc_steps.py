"""A node with unfinished gRPC steps: those of a saga, and of a message that has two attempts."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from quorumlog import Message, Saga
from quorumlog._protocol import fingerprints, payload_digests, redeliveries
from tests.compatibility.nodes import PARTICIPANT_PORT, Nodes
from tests.compatibility.scenarios import packed
from tests.compatibility.scenarios.transactions import TEN_YEARS_S, dtm

METHOD = f"127.0.0.1:{PARTICIPANT_PORT}/t.Test/Do"
SAGA_PAYLOAD, FIRST_PAYLOAD, SECOND_PAYLOAD = b"\xff\x00saga", b"\xfffirst", b"\xffsecond"


async def create(directory: Path) -> dict[str, Any]:
    """Return the submit of the message's second attempt. Nobody serves the method."""
    with Nodes(directory, has_coordinator=True) as nodes:
        await nodes.serve()
        await packed.wait_for_packing(nodes)
        saga = Saga(gid="saga", retry_interval_s=1).step(METHOD, payload=SAGA_PAYLOAD)
        await dtm(nodes, "submit", **saga.to_wire())
        for payload in (FIRST_PAYLOAD, SECOND_PAYLOAD):
            message = Message(
                gid="message", check_back=METHOD, fingerprint="same", timeout_to_fail_s=TEN_YEARS_S
            )
            message.step(METHOD, payload=payload)
            body = message.to_wire() | {payload_digests.FIELD: message._digests().payload}
            await dtm(nodes, fingerprints.ENDPOINTS["prepare"], **body)
        await nodes.shut_down()
    return body | {redeliveries.COMMITTED_FIELD: message._digests().payload}


async def submit_message(nodes: Nodes, body: dict[str, Any]) -> None:
    await dtm(nodes, fingerprints.ENDPOINTS["submit"], **body)
