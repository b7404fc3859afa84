"""The README's chart of ratios to etcd.

`rows` defines its contents, `chart` draws it, and results.json holds the published ratios.
"""

from typing import Final

from bench import ROOT

RESULTS: Final = ROOT / "bench" / "overview" / "results.json"
CHART: Final = ROOT / "docs" / "images" / "overview.svg"
