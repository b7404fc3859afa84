"""The README on the page of a package: its links must work there."""

import runpy

import pytest

from tests.support import ROOT

README = "[DTM](https://dtm.example) [tour](docs/tour.md#one) [below](#store)"


@pytest.mark.parametrize(
    ("source", "shown"),
    [
        (
            "https://code.example/us/it",
            "[DTM](https://dtm.example) [tour](https://code.example/us/it/blob/main/docs/tour.md#one) "
            "[below](https://code.example/us/it/blob/main/README.md#store)",
        ),
        (None, "[DTM](https://dtm.example) tour below"),
    ],
)
def test_links(source: str | None, shown: str) -> None:
    convert = runpy.run_path(str(ROOT / "setup.py"))["for_package_page"]
    assert convert(README, source) == shown
