"""Divides the cases of a costly test between CI and its suite of slow tests."""

import pytest


def sampled(cases, every):
    """Return the cases for `parametrize`: one in `every` is quick, beginning with the first."""
    return [
        pytest.param(
            *(case if isinstance(case, tuple) else [case]), marks=[pytest.mark.slow] * bool(number % every)
        )
        for number, case in enumerate(cases)
    ]
