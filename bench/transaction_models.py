"""The requests of each transaction model. `quorumlog bench` itself sends only sagas."""

from collections.abc import Callable

from quorumlog_cli.bench.http1 import post
from quorumlog_cli.bench.transactions import Request, dtm_request, saga


def tcc(participant: str) -> list[Request]:
    requests = [dtm_request("prepare", {"trans_type": "tcc", "wait_result": True})]
    for branch_id in ("01", "02"):
        urls = {op: f"{participant}/{op}" for op in ("confirm", "cancel")}
        branch = {"trans_type": "tcc", "branch_id": branch_id, "data": "{}", **urls}
        requests += [dtm_request("registerBranch", branch), Request(True, post("/try", b"{}"))]
    return [*requests, dtm_request("submit", {"trans_type": "tcc", "wait_result": True})]


def message(participant: str) -> list[Request]:
    steps = [{"action": f"{participant}/do"}] * 2
    body = {"trans_type": "msg", "steps": steps, "payloads": ["{}"] * 2, "wait_result": True}
    return [dtm_request("submit", body)]


MODELS: dict[str, Callable[[str], list[Request]]] = {"saga": saga, "tcc": tcc, "msg": message}
"""For each model, the requests that a client sends for a transaction with the participant at a URL."""
