"""Frames that arrive after their calls have ended close no connection. nghttp2 limits them from 1.67 on."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from ngrpc import _http2
from tests.ngrpc.wire import Wire, taken
from tests.support import ROOT
from tests.support.servers.process import INSTALLED

NEWER_NGHTTP2 = Path(INSTALLED, "nghttp2", "lib")
CALLS = 6_000
"""Their answers exceed the highest default limit, that of nghttp2 1.69."""


def test_late_answers_close_no_connection() -> None:
    wire = Wire()
    for _ in range(CALLS):
        ours, theirs = wire.call()
        theirs.send(b"late")
        theirs.finish([(b"grpc-status", b"0")])
        on_its_way = wire.server.output()
        ours.reset(_http2.CANCEL)
        wire.pass_on()
        wire.client.receive(on_its_way)
        wire.accepted.clear()
    ours, theirs = wire.call()
    theirs.send(b"in time")
    wire.pass_on()
    assert taken(ours) == [b"in time"]


@pytest.mark.slow
@pytest.mark.skipif(not NEWER_NGHTTP2.is_dir(), reason="needs nghttp2 1.68: tests/install-servers nghttp2")
def test_nor_with_a_newer_nghttp2() -> None:
    program = "import tests.ngrpc.test_late_frames as tests; tests.test_late_answers_close_no_connection()"
    environment = os.environ | {"LD_LIBRARY_PATH": str(NEWER_NGHTTP2)}
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, env=environment, check=True)
