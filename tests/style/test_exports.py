"""The public packages export only names that the manual shows."""

import pydoc
from importlib import import_module

import pytest

from tests.compatibility.surface import manual
from tests.compatibility.surface.facts import words_in
from tests.support import ROOT


@pytest.mark.parametrize(
    "package", ["raft", "raft.testing", "kvstore.client", "quorumlog", "quorumlog.outbox"]
)
def test_a_package_exports_only_what_the_manual_shows(package: str) -> None:
    """The manual refers to `help()` of its names, so the errors and types in those texts count too."""
    module, words = import_module(package), manual.words(ROOT)
    shown = [getattr(module, name) for name in module.__all__ if name in words]
    words |= words_in(" ".join(pydoc.plain(pydoc.render_doc(each)) for each in shown if callable(each)))
    assert not set(module.__all__) - words
