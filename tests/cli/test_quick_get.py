"""The fast path of `get` agrees with the client, and gives up where only the client knows what to do."""

import asyncio
import subprocess
import sys

import pytest

import ngrpc
from kvstore.client import SyncClient, prefix_range
from kvstore.pb.rpc_pb2 import RangeResponse
from quorumlog_cli.commands.kv import bounds
from quorumlog_cli.commands.quick_get import quick_get
from quorumlog_cli.console.output import range_json
from quorumlog_cli.main import build_parser
from tests.cli.helpers import ok, quorumlog
from tests.support.endpoints import refusing_endpoint


def ask(endpoint, *words):
    args = build_parser("get").parse_args(["get", "--endpoints", endpoint, *words])
    return quick_get(args, *bounds(args, is_hex=False))


def test_an_answer_is_shown_as_that_of_the_client(etcd, key):
    with SyncClient(etcd) as client:
        client.put(key + "a", b"\0\xff")
        client.put(key + "b", b"")
        some = client.range(*prefix_range(key), limit=1)
        none = client.range(key + "none")
    assert range_json(ask(etcd, key, "--prefix", "--limit", "1")) == range_json(some)
    assert range_json(ask(etcd, key + "none")) == range_json(none)


@pytest.mark.slow
def test_it_answers_without_asyncio_and_the_client(etcd: str) -> None:
    ok(quorumlog("put", "quick", "v", endpoints=etcd))
    script = (
        "import sys\n"
        "from quorumlog_cli.main import main\n"
        "status = main(sys.argv[1:])\n"
        "loaded = {'asyncio', 'kvstore.client', 'dataclasses', 'pathlib', 'psutil'} & set(sys.modules)\n"
        "sys.exit(f'loaded: {loaded}' if loaded else status)\n"
    )
    command = [sys.executable, "-c", script, "get", "quick"]
    for variable in ({"QUORUMLOG_ENDPOINTS": etcd}, {"QUORUMLOG_CLUSTER_PORT": etcd.rpartition(":")[2]}):
        done = subprocess.run(command, env=variable, capture_output=True, text=True, check=False)
        assert (done.returncode, done.stdout, done.stderr) == (0, "quick\nv\n", "")


def test_everything_else_is_left_to_the_client(etcd: str, monkeypatch: pytest.MonkeyPatch) -> None:
    assert ask(etcd, "quick") is not None
    assert ask(etcd, "quick", "--rev", str(2**63 - 1)) is None
    assert ask(etcd, "quick", "--order", "DESCEND", "--prefix") is None
    assert ask(f"https://{etcd}", "quick") is None
    with refusing_endpoint() as dead:
        assert ask(dead, "quick") is None
    monkeypatch.setattr("ngrpc.rpc.one_call.one_call", lambda *_: b"\x0a")
    assert ask(etcd, "quick") is None, "the answer is no message"


@pytest.mark.parametrize(
    ("order", "limit", "more", "printed", "status"),
    [
        ("ASCEND", 3, True, 3, 0),
        ("DESCEND", 2, True, 1, 6),
        ("DESCEND", 1, True, 1, 0),
        ("DESCEND", 2, False, 1, 0),
        (None, 3, True, 3, 0),
        (None, 1, True, 1, 0),
        (None, 2, False, 1, 0),
    ],
)
async def test_a_short_page_is_completed_or_reported(order, limit, more, printed, status):
    async def one_key(request, context):
        return RangeResponse(
            kvs=[{"key": b"a", "value": b"v"}], more=more, count=1 + more
        ).SerializeToString()

    methods = {"Range": ngrpc.unary_unary_rpc_method_handler(one_key)}
    server = ngrpc.server()
    server.add_generic_rpc_handlers([ngrpc.method_handlers_generic_handler("etcdserverpb.KV", methods)])
    endpoint = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    flags = ["--prefix", f"--limit={limit}", *(["--order", order] if order else [])]
    done = await asyncio.to_thread(quorumlog, "get", "a", *flags, endpoints=endpoint)
    await server.stop(0)
    assert (done.status, done.stdout, "incomplete" in done.stderr) == (
        status,
        b"a\nv\n" * printed,
        bool(status),
    )
