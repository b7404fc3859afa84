"""Code that can mean two things gets one warning, with the remedy."""

import pytest
from pydantic import BaseModel, computed_field

from quorumlog.transactions import to_payload

pytestmark = pytest.mark.parametrize("is_remedied", [False, True])


def test_a_model_refuses_its_computed_field(caplog, is_remedied: bool) -> None:
    class Line(BaseModel, extra="ignore" if is_remedied else "forbid"):
        @computed_field
        def total(self) -> int:
            return 6

    assert to_payload(Line()) == to_payload(Line()) == '{"total": 6}'
    assert caplog.text.count("round_trip=True") == (not is_remedied)
    Line.model_validate_json(to_payload(Line().model_dump(mode="json", round_trip=True)))
