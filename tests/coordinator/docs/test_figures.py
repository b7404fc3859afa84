"""The figures of the README and of docs/sizing.md are those of docs/bench.md."""

from __future__ import annotations

import re

from tests.style.rules import ROOT

README = (ROOT / "README.md").read_text()
BENCH = (ROOT / "docs" / "bench.md").read_text()
SIZING = (ROOT / "docs" / "sizing.md").read_text()


def cells(row: str, columns: str) -> list[str]:
    """Return the cells of a row in that table of docs/bench.md which has these columns."""
    table = BENCH.split(f"| {columns} |\n", 1)[1].split("\n\n", 1)[0]
    [found] = re.findall(rf"^\| {re.escape(row)} \| (.*) \|$", table, re.M)
    return found.split(" | ")


def test_the_figures() -> None:
    """The pages round them, and give seconds for milliseconds."""
    sagas = "| in flight | a second | p50"
    etcd = "| in flight | quorumlog | etcd 3.5.1 | ratio | on the Xeon"
    kills = "| median | least | most"
    many, one = cells("saga | 32", sagas), cells("saga | 1", sagas)
    measured = {
        r"About (\S+) sagas of two steps per second with 32 in flight, in (\S+) s": [many[0], many[1]],
        r"A single one takes (\S+) s": [one[1]],
        r"writes continue within (\S+) s \(median of ten; etcd 3.5.1: (\S+) s\)": [
            cells("quorumlog", kills)[0],
            cells("etcd 3.5.1", kills)[0],
        ],
        r"With 256 requests in flight, (\S+) times as many puts .* (\S+) times as many linearizable reads": [
            cells("put | 256", etcd)[2],
            cells("get, linearizable | 256", etcd)[2],
        ],
        r"With a single one, (\S+) and (\S+) times\.\n": [
            cells("put | 1", etcd)[2],
            cells("get, linearizable | 1", etcd)[2],
        ],
        r"a single read reached only (\S+) times": [cells("get, linearizable | 1", etcd)[3]],
        r"they reach (\S+) puts or (\S+) sagas a second": [
            cells("put | 256", etcd)[0].partition(" (")[0],
            many[0],
        ],
    }
    for sentence, figures in measured.items():
        [shown] = re.findall(sentence.replace(" ", r"\s+"), README + SIZING, re.S)
        for text, figure in zip([shown] if isinstance(shown, str) else shown, figures, strict=True):
            assert is_rounded(text, figure), f"{text}, but docs/bench.md has {figure}"


def is_rounded(text: str, figure: str) -> bool:
    """Whether `text` is the figure, rounded at the last digit of `text` that is not 0."""
    number, _, unit = figure.replace(",", "").partition(" ")
    exact = float(number) / (1000 if unit == "ms" else 1)
    text = text.replace(",", "")
    decimals = len(text.partition(".")[2]) or len(text.rstrip("0")) - len(text)
    return round(exact, decimals) == float(text)


def test_a_figure_that_is_wrong_is_seen() -> None:
    assert is_rounded("300", "318") and is_rounded("0.1", "94 ms") and is_rounded("1.9", "1.87")
    assert not is_rounded("400", "318") and not is_rounded("0.2", "94 ms") and not is_rounded("1.8", "1.87")
