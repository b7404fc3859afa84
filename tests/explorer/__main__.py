"""Explores every state that small clusters of the real Raft core can reach, and checks safety in each.

A model is either exhausted, or stopped at the depth up to which all traces were checked. With --walks, this
takes random walks through one wide model instead. Exit status: 0 if there was no violation, else 1.
"""

import argparse
import json
import re
import shlex
import sys
import time
from dataclasses import replace
from itertools import product

from raft.testing.checkers.invariants import Violation
from raft.testing.planted_bug import NO_BUG
from tests.explorer.member import EVENTS, PADDING
from tests.explorer.models import MODELS, Model
from tests.explorer.planted_bugs import BUGS
from tests.explorer.search import STATES_MAX, Result, explore
from tests.explorer.states import StateSpace, parse_events
from tests.explorer.walks.trace import minimise, show_setup
from tests.explorer.walks.walk import STEPS, walk


def parse_arguments(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.explorer", description=__doc__)
    parser.add_argument("models", nargs="*", metavar="MODEL", help="the models to explore (default: all)")
    parser.add_argument("--list", action="store_true", help="describe the models and their bounds")
    parser.add_argument(
        "--states", type=int, default=STATES_MAX, metavar="N", help="stop a model at N states (%(default)s)"
    )
    parser.add_argument("--plant", choices=BUGS, metavar="BUG", help="explore a core with this planted bug")
    parser.add_argument(
        "--allow",
        action="append",
        default=[],
        metavar="EVENT",
        help=f"widen the bounds by one event, such as '2,3 restart'. Events: {', '.join(EVENTS)}",
    )
    parser.add_argument("--delays", type=int, metavar="N", help="let N messages of any type be delayed")
    parser.add_argument("--json", action="store_true", help="print one JSON object for each model")
    walks = parser.add_argument_group(
        "random walks",
        "Every kind of event may occur, and a seed determines which do. The first walk that fails is printed"
        " as a minimised trace. Of the other options, only --plant applies.",
    )
    walks.add_argument(
        "--walks",
        type=parse_seeds,
        metavar="SEEDS",
        help="one seed, or FIRST:END without END, such as 0:1000",
    )
    walks.add_argument("--steps", type=int, metavar="N", help=f"the length of each walk ({STEPS})")
    options = parser.parse_args(arguments)
    is_for_models = (
        options.models or options.allow or options.list or options.json or options.delays is not None
    )
    if options.walks and (is_for_models or options.states != STATES_MAX):
        parser.error("--walks takes no models, and no options but --steps and --plant")
    if options.steps is not None and not (options.walks and options.steps > 0):
        parser.error("--steps must be positive, and needs --walks")
    if unknown := set(options.models) - MODELS.keys():
        parser.error(f"unknown model {min(unknown)!r}; --list shows them")
    if options.states < 1 or (options.delays or 0) < 0:
        parser.error("--states must be positive, and --delays must not be negative")
    for name, text in product(options.models or MODELS, options.allow):
        if not is_valid(text, MODELS[name]):
            parser.error(
                f"{text!r} is no event of {name}: give members, an event, and its numbers if it has any"
            )
    return options


def parse_seeds(text: str) -> range:
    if match := re.fullmatch(r"(\d+)(?::(\d+))?", text):
        if seeds := range(int(match[1]), int(match[2] or int(match[1]) + 1)):
            return seeds
    raise argparse.ArgumentTypeError(f"{text!r} names no seed: give 7 or 0:1000")


def is_valid(text: str, model: Model) -> bool:
    try:
        events = [(event.node_id, *event.what.split()) for event in parse_events(text)]
    except ValueError:
        return False
    return all(
        node_id in model.members and EVENTS.get(name) == len(numbers) and all(map(str.isdecimal, numbers))
        for node_id, name, *numbers in events
    )


def trace_arguments(name: str, options: argparse.Namespace) -> str:
    """Return the arguments that give a saved trace its model, its bounds and its planted bug."""
    given = [("--plant", options.plant), ("--delays", options.delays), *product(["--allow"], options.allow)]
    return shlex.join([name, *(f"{flag}={value}" for flag, value in given if value is not None)])


def widened(model: Model, options: argparse.Namespace) -> Model:
    budgets = dict(model.budgets)
    for text in options.allow:
        budgets[text] = budgets.get(text, 0) + 1
    if options.delays is not None:
        model = replace(model, delays=options.delays, delayable=())
    return replace(model, budgets=budgets)


def show_progress(result: Result) -> None:
    if sys.stderr.isatty():
        print(f"depth {result.depth}: {result.states:,} states", end="\r", file=sys.stderr)


def take_walks(options: argparse.Namespace) -> int:
    bug, steps, begin_s = BUGS.get(options.plant, NO_BUG), options.steps or STEPS, time.process_time()
    for seed in options.walks:
        if (failure := walk(seed, bug, steps)) is None:
            continue
        arguments = f"--walks={seed} --steps={steps}" + (f" --plant={options.plant}" if options.plant else "")
        print(f"seed {seed}: VIOLATION. To reproduce it: python -m tests.explorer {arguments}", flush=True)
        violation, setup, trace = minimise(failure, bug)
        what = (
            str(violation).replace(PADDING.decode(), "+")
            if isinstance(violation, Violation)
            else repr(violation)
        )
        print(f"# {what}", f"# arguments: {arguments}", show_setup(setup), *trace, sep="\n")
        return 1
    cpu_s = round(time.process_time() - begin_s, 1)
    print(f"{len(options.walks):,} walks of {steps:,} steps {cpu_s:6} s   no violation")
    return 0


def main(arguments: list[str] | None = None) -> int:
    options, status = parse_arguments(arguments), 0
    if options.walks:
        return take_walks(options)
    for name in options.models or MODELS:
        model = widened(MODELS[name], options)
        if options.list:
            print(model.describe(), end="\n\n")
            continue
        begin_s = time.process_time()
        result = explore(StateSpace(model, BUGS.get(options.plant, NO_BUG)), options.states, show_progress)
        cpu_s = round(time.process_time() - begin_s, 1)
        if options.json:
            print(json.dumps({"model": name, "cpu_s": cpu_s, **vars(result)}, default=str), flush=True)
        else:
            print(f"{name:26} {result.states:10,} states {cpu_s:6} s   {result.verdict}", flush=True)
        if result.violation is not None:
            status = 1
            if not options.json:
                header = [f"# {result.violation}", f"# arguments: {trace_arguments(name, options)}"]
                print(*header, *result.trace, sep="\n")
    return status


if __name__ == "__main__":
    sys.exit(main())
