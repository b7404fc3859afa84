"""The store's messages share a process with those of other etcd clients, and remain ordinary messages."""

import os
import pkgutil
import subprocess
import sys
from importlib import import_module

import pytest
from google.protobuf import descriptor_pool, json_format, message_factory, text_format

import kvstore.pb
from kvstore.pb import kv_pb2, rpc_pb2
from kvstore.pb.pool import POOL
from tests.support import ROOT

MODULES = [
    import_module(f"kvstore.pb.{each.name}")
    for each in pkgutil.iter_modules(kvstore.pb.__path__)
    if each.name.endswith("_pb2")
]

PROGRAM = """
import importlib, sys
for name in sys.argv[1:]:
    importlib.import_module(name)
from aetcd.rpc import PutRequest as Theirs
from google.protobuf import symbol_database
from kvstore.pb.rpc_pb2 import PutRequest as Ours

assert symbol_database.Default().GetSymbol("etcdserverpb.PutRequest") is Theirs
assert Theirs.FromString(Ours(key=b"k").SerializeToString()).key == b"k"
"""


@pytest.mark.slow
@pytest.mark.parametrize("implementation", ["upb", "python"])
@pytest.mark.parametrize("step", [1, -1], ids=["aetcd first", "aetcd last"])
def test_beside_aetcd(implementation, step):
    names = ["aetcd", "kvstore.client.sync", "kvstore.server.ports.gateway", "quorumlog_cli.testing"][::step]
    environment = os.environ | {"PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION": implementation}
    subprocess.run([sys.executable, "-c", PROGRAM, *names], cwd=ROOT, env=environment, check=True)


def test_no_file_is_in_the_default_pool():
    for module in MODULES:
        with pytest.raises(KeyError):
            descriptor_pool.Default().FindFileByName(module.DESCRIPTOR.name)


def test_every_message_is_found_by_name():
    for module in MODULES:
        for name, descriptor in module.DESCRIPTOR.message_types_by_name.items():
            kind = getattr(module, name)
            assert message_factory.GetMessageClass(POOL.FindMessageTypeByName(descriptor.full_name)) is kind
            assert (kind.__module__, kind.__qualname__) == (module.__name__, name), "pickle finds it by these"
            assert not descriptor.nested_types, "protobuf unpickles nested messages from its default pool"


def test_text_and_json():
    event = kv_pb2.Event(type=kv_pb2.Event.DELETE, kv=kv_pb2.KeyValue(key=b"k"))
    response = rpc_pb2.WatchResponse(events=[event])
    as_json = {"events": [{"type": "DELETE", "kv": {"key": "aw=="}}]}
    assert json_format.MessageToDict(response) == as_json
    assert json_format.ParseDict(as_json, rpc_pb2.WatchResponse()) == response
    assert text_format.Parse(str(response), rpc_pb2.WatchResponse()) == response
    assert rpc_pb2.AlarmType.Name(rpc_pb2.NOSPACE) == "NOSPACE"
