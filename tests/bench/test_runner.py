"""The output and exit status that all benchmark programs share."""

import json
import sys

import pytest

from bench import runner
from bench.runner import Result
from tests.support.cluster.cluster import ClusterError


def run(measure, *words: str) -> int:
    parser = runner.new_parser("", chart_flag="--chart", has_directory=False)
    return runner.run(measure, parser.parse_args(words))


def test_a_result_with_failures_is_still_published(capsys) -> None:
    result = Result("table", {"ok": 1}, ["n2 died"], {"servers": 3})
    assert run(lambda _: result, "--json") == 3
    out, err = capsys.readouterr()
    report = json.loads(out)
    assert (report["ok"], report["conditions"]["servers"], err) == (1, 3, "FAILED: n2 died\n")


def test_a_cluster_that_does_not_start_is_reported_in_one_line(capsys) -> None:
    def measure(_):
        raise ClusterError("n1 ended")

    assert run(measure) == 1
    assert capsys.readouterr() == ("", "cannot measure: n1 ended\n")


@pytest.mark.slow
@pytest.mark.parametrize(("name", "content"), [("a.png", b"\x89PNG"), ("a", b">a &lt; b</text>")])
def test_a_chart_is_svg_unless_its_name_says_png(name, content, tmp_path) -> None:
    result = Result("", {"title": "a < b"}, draw=lambda figure, report: figure.suptitle(report["title"]))
    assert run(lambda _: result, f"--chart={tmp_path / name}") == 0
    assert content in (tmp_path / name).read_bytes()


def test_a_missing_matplotlib_is_reported_before_the_measurement(monkeypatch, capsys) -> None:
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    with pytest.raises(SystemExit):
        run(lambda _: pytest.fail("measured"), "--chart=a.svg")
    assert "charts need matplotlib" in capsys.readouterr().err
