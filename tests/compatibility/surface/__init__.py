"""The interfaces that the manual shows, as a set of facts: lines of text that must remain true.

previous.txt has those of the previous release. Recording a release replaces it.
"""

from pathlib import Path

from tests.compatibility.surface import flags, manual, names, protobuf
from tests.support import ROOT

RECORD = Path(__file__).with_name("previous.txt")


def current() -> set[str]:
    """Return the facts about the code, whether or not the manual shows them."""
    return {*names.describe(), *flags.describe(), *protobuf.describe()}


def public(root: Path = ROOT) -> list[str]:
    """Return the facts that a release promises. The gRPC API is public as a whole."""
    words = manual.words(root)
    shown = *manual.shown_names(names.describe(), words), *manual.shown_flags(flags.describe(), words)
    return sorted({*shown, *protobuf.describe()})
