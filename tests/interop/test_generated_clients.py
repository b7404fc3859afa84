"""Clients that are generated from the files which the manual links: the .proto file, and the OpenAPI file."""

import json
import re
import shutil
import sys
from pathlib import Path

import pytest

from coordinator.api.dtm_grpc import _METHODS, SERVICE
from tests.support import ROOT
from tests.support.cluster.cluster import run
from tests.support.coordinator import openapi
from tests.support.servers.java import SMALL_JVM, class_path, running_java
from tests.support.servers.process import find

pytestmark = pytest.mark.slow

PAGE = ROOT / "docs/reference/transaction-api.md"
STUB_USER = """
import sys
import grpc, dtm_pb2 as pb, dtm_pb2_grpc
from google.protobuf.empty_pb2 import Empty
import coordinator.pb.dtm_pb2  # a process may have both

stub = dtm_pb2_grpc.DtmStub(grpc.insecure_channel(sys.argv[1]))
saga = pb.Transaction(gid=stub.NewGid(Empty()).gid, trans_type="saga", steps=sys.argv[2], payloads=[b"3"])
saga.options.wait_result = True
stub.Submit(saga)
[service] = pb.DESCRIPTOR.services_by_name.values()
print(service.full_name, *sorted(service.methods_by_name))
"""


async def must_succeed(*command):
    status, out, err = await run(*map(str, command), timeout_s=600)
    assert status == 0, out + err
    return out


async def test_a_stub_from_a_copy_of_the_proto_file(client, shop, tmp_path):
    [link] = re.findall(r"\]\((\S+\.proto)\)", PAGE.read_text("utf-8"))
    shutil.copy(PAGE.parent / link, tmp_path)
    outputs = f"--python_out={tmp_path}", f"--grpc_python_out={tmp_path}"
    await must_succeed(sys.executable, "-m", "grpc_tools.protoc", f"-I{tmp_path}", *outputs, "dtm.proto")
    (tmp_path / "order.py").write_text(STUB_USER)
    steps = json.dumps([{"action": shop.url("Do")}])
    printed = await must_succeed(sys.executable, tmp_path / "order.py", client.address, steps)
    assert (printed.split(), shop.story()) == ([SERVICE, *sorted(_METHODS)], "Do:01:action")


async def test_a_java_client_from_the_openapi_file(client, shop, tmp_path):
    """Unlike the manual's command, this one leaves the client strict about fields that it does not know."""
    jars, sources, classes = class_path("openapi-generator"), tmp_path / "sources", tmp_path / "classes"
    generator = find("java"), *SMALL_JVM, "-cp", jars, "org.openapitools.codegen.OpenAPIGenerator"
    options = "-g", "java", "--additional-properties", "useJakartaEe=true"
    await must_succeed(*generator, "generate", *options, "-i", openapi.PATH, "-o", sources)
    await must_succeed(find("javac"), "-cp", jars, "-d", classes, *sources.glob("src/main/**/*.java"))
    arguments = f"http://{client.address}", shop.url("/take"), shop.url("/refuse")
    source = Path(__file__).with_name("java") / "GeneratedShop.java"
    async with running_java(source, f"{classes}:{jars}", *arguments) as java:
        assert await java.read() == "saga: succeed succeed [done]"
        assert await java.read() == "refused: 409 failed"
        assert await java.read() == "tcc: prepared 2"
        assert await java.read() == "unknown: null 404"
        assert await java.read() == "lists: 3 3 true 1"
        assert await java.read() == "workflow: pay 1 true"
