"""The README's chart of ratios to etcd.

`rows` says what it shows, `chart` draws it, and results.json has the ratios that are published.
"""

from typing import Final

from bench import ROOT

RESULTS: Final = ROOT / "bench" / "overview" / "results.json"
CHART: Final = ROOT / "docs" / "images" / "overview.svg"
