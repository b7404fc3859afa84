"""The parser of untrusted JSON."""

import itertools
import json

import pytest

from quorumlog._protocol import strict_json


def test_exactly_the_unpaired_surrogates_are_refused() -> None:
    parts = ["\\\\", "\\ud83d", "\\uDE00", "\\ud7ff", "ud800", "\\uDBFF", ""]
    for chosen in itertools.product(parts, repeat=4):
        text = f'"{"".join(chosen)}"'
        value = json.loads(text)
        if any("\ud800" <= character <= "\udfff" for character in value):
            with pytest.raises(ValueError, match="unpaired surrogate"):
                strict_json.parse(text)
        else:
            assert strict_json.parse(text) == value
