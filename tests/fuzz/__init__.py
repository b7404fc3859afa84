"""Coverage-guided fuzzing of the parsers that read untrusted input, with atheris.

    .venv/bin/pip install -c constraints.txt atheris
    .venv/bin/python -m tests.fuzz.etcd_snapshot -max_total_time=300

Each module is one target. Its arguments are libFuzzer's, which `-help=1` lists. An input that fails is saved
as `crash-...` in the current directory: give that file as the argument to repeat the failure. The corpus
is in build/fuzz/, and the next run continues from it.
"""

import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import atheris

CORPORA = Path(__file__).parents[2] / "build" / "fuzz"


def fuzz(name: str, check: Callable[[bytes], None], seeds: Iterable[bytes], **options: Any) -> None:
    """Give `check` mutations of `seeds` until it raises or hangs. `options` go to `atheris.Setup`."""
    corpus = CORPORA / name
    corpus.mkdir(parents=True, exist_ok=True)
    for number, seed in enumerate(seeds):
        (corpus / f"seed-{number}").write_bytes(seed)
    program, *arguments = sys.argv
    if all(argument.startswith("-") for argument in arguments):
        arguments.append(str(corpus))
    atheris.Setup([program, "-timeout=20", *arguments], check, **options)
    atheris.Fuzz()
