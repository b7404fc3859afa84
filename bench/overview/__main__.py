"""Run the benchmarks behind the README's chart, and draw it. This takes about half an hour.

    python -m bench.overview            measure, and replace the published results and chart
    python -m bench.overview --resume   after a failure, run only the benchmarks that have no report yet
    python -m bench.overview --redraw   draw the published results again
    python -m bench.overview --short    smoke-test with little data, and publish nothing

Each benchmark prints its own tables. Its text and its JSON stay in --directory.

Exit status: 0 for success; 1 if a benchmark has failed, and nothing was published; 2 for bad arguments.
"""

import argparse
import json
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from bench import charts, runner
from bench.overview import CHART, RESULTS, rows
from bench.overview.chart import draw
from bench.reports import Report, write_json


def main(argv: Sequence[str] | None = None) -> int:
    arguments = _parser().parse_args(argv)
    directory = arguments.directory / ("overview-short" if arguments.short else "overview")
    results, chart = (directory / path.name if arguments.short else path for path in (RESULTS, CHART))
    try:
        charts.chart_path(str(chart))  # fails without matplotlib
        if not arguments.redraw:
            reports = _measure(directory, is_short=arguments.short, resumes=arguments.resume)
            write_json(rows.results(reports), str(results))
        charts.save(draw, _read(results), chart)
    except (ValueError, OSError, argparse.ArgumentTypeError) as error:
        return runner.cannot_measure(error)
    print(f"drew {chart} from {results}")
    return 0


def _parser() -> argparse.ArgumentParser:
    parser = runner.new_parser(__doc__, has_json=False)
    parser.prog = "python -m bench.overview"
    parser.add_argument("--short", action="store_true", help="write the results and the chart to --directory")
    exclusive = parser.add_mutually_exclusive_group()
    exclusive.add_argument("--resume", action="store_true", help="keep the reports of the last run")
    exclusive.add_argument("--redraw", action="store_true", help="only redraw the chart")
    return parser


def _measure(directory: Path, *, is_short: bool, resumes: bool) -> dict[str, Report]:
    """Return the report of each benchmark. Raises ChildProcessError if any fails, once all have run."""
    directory.mkdir(parents=True, exist_ok=True)
    paths = {name: directory / f"{name}.json" for name in rows.BENCHMARKS}
    if not resumes:
        for path in paths.values():
            path.unlink(missing_ok=True)
    for name, benchmark in rows.BENCHMARKS.items():
        if not paths[name].exists():
            _run(f"{benchmark.command} {benchmark.short}" if is_short else benchmark.command, paths[name])
    if failed := [name for name, path in paths.items() if not path.exists()]:
        raise ChildProcessError(f"{' and '.join(failed)} failed. Pass --resume to rerun only what failed")
    return {name: _read(path) for name, path in paths.items()}


def _run(command: str, report: Path) -> None:
    """Run a benchmark, and print its tables. The report file is kept only on success."""
    runner.progress(f"python -m {command}")
    partial = report.with_suffix(".partial")
    arguments = [*command.split(), f"--directory={report.parent}", f"--json={partial}"]
    done = subprocess.run([sys.executable, "-m", *arguments], stdout=subprocess.PIPE, text=True, check=False)
    print(done.stdout, flush=True)
    report.with_suffix(".txt").write_text(done.stdout, encoding="utf-8")
    if done.returncode == 0:
        partial.replace(report)


def _read(path: Path) -> Report:
    report: Report = json.loads(path.read_text(encoding="utf-8"))
    return report


if __name__ == "__main__":
    sys.exit(main())
