"""A web server and a database for the examples that have a participant."""

import sqlite3
from contextlib import ExitStack
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread
from urllib.parse import parse_qsl, urlsplit

import pytest

from quorumlog import create_table


@pytest.fixture
def connect(tmp_path):
    """A function that connects to a new database, which has the barrier's table."""
    connect = partial(sqlite3.connect, tmp_path / "service.db")
    create_table(connect)
    return connect


@pytest.fixture
def serve():
    """A function that serves `handle(query, body) -> status` until the test ends, and returns its URL."""

    def serve(handle):
        class Handler(BaseHTTPRequestHandler):
            def do_POST(self):
                body = self.rfile.read(int(self.headers["Content-Length"]))
                self.send_response(handle(dict(parse_qsl(urlsplit(self.path).query)), body))
                self.end_headers()

        server = servers.enter_context(HTTPServer(("127.0.0.1", 0), Handler))
        Thread(target=server.serve_forever, args=[0.05]).start()
        servers.callback(server.shutdown)
        return f"http://127.0.0.1:{server.server_port}"

    with ExitStack() as servers:
        yield serve
