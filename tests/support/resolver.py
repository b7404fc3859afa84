"""Replaces the system's resolver for one name."""

import socket
import threading

import pytest

NAME = "nodes.invalid"


class NameServer:
    def __init__(self, monkeypatch: pytest.MonkeyPatch, *addresses: str) -> None:
        self.addresses = [*addresses]
        self.error = 0
        self.lookups = 0
        self.answers = threading.Event()
        """Lookups hang while this is clear."""
        self.answers.set()
        self._real = socket.getaddrinfo
        monkeypatch.setattr(socket, "getaddrinfo", self._look_up)

    def _look_up(self, host, *args, **kwargs):
        if host != NAME:
            return self._real(host, *args, **kwargs)
        self.lookups += 1
        self.answers.wait()
        if self.error:
            raise socket.gaierror(self.error, "no answer")
        return [entry for address in self.addresses for entry in self._real(address, *args, **kwargs)]
