"""Gives each step of a replay the recorded step that had the same data (`fingerprints.py`), or halts.

    the recorded step with this data is     what follows
    --------------------------------------  ----------------------------------------------------------------
    the one at this position                its outcome
    another one, and both are done          that one's outcome: they have changed places, as in a set
    none                                    the outcome at this position, on loan. The values that differ
                                            are *tainted*

The workflow halts if a tainted value reaches a step that will run, a child or the result. It also halts if
the step that got a loan is to be compensated, or if another one has what the lender had: then the two have
changed places, so one would be skipped and the other repeated.

Of two steps with the same data, each prefers the one with its locations. A changed location taints nothing.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from ..._protocol.entries import ELSEWHERE, FINGERPRINT_START, OUTCOME_KINDS, Entry
from ..._protocol.holds import ACCEPT, DIFFERS
from ..._protocol.redaction import redact
from ..migrations.old_steps import OldSteps
from ..replay.identity import step_name
from ..replay.scopes import Operation
from ..signals import Halted
from .fingerprints import Fingerprint, Inputs, texts_in
from .inputs import Value

_ACCEPT: Final = "If the difference is harmless, run `quorumlog tx accept`"
_REACHES: Final = (
    f"{DIFFERS}: step {{id}}, {{name}}, {{had}} another `{{input}}` in the first run, and the new value would"
    " reach {target}. After a deploy, put the change behind run.patched. Otherwise take times and random"
    f" values from run.now(), run.uuid() or a step. {_ACCEPT}"
)
_MOVED: Final = (
    f"{DIFFERS}: steps of {{name}} have changed places, so an effect would be skipped or repeated. "
    "Step {id} had other data in the first run. Loop in a fixed order, as over sorted(items), and take times"
    f" and random values from run.now(), run.uuid() or a step. {_ACCEPT}"
)
_OTHER_UNDO: Final = (
    f"{DIFFERS}: step {{id}}, {{name}}, had other arguments in the first run than its compensation {{undo}}"
    f" would get now. A worker with the code that ran the step can roll it back. {_ACCEPT}. Otherwise"
    " undo the step by hand, and say so with `quorumlog tx done`"
)
_OTHER_CALL: Final = (
    f"{DIFFERS}: its unfinished call of the workflow {{name}} had other data in the first run, and would be"
    " rejected now. Code that passes the recorded data can resume it. After a deploy, put the change behind"
    " run.patched. Otherwise take times and random values from run.now(), run.uuid() or a step"
)
_LACKS_PATCH: Final = (
    f"{DIFFERS}: step {{id}}, {{name}}, ran with the patch {{patch}}, and this code gives it other arguments."
    f" A worker with that patch can resume it. {_ACCEPT}"
)

_PART_CHARACTERS_MIN: Final = 4
"""A shorter tainted value is looked for only as a whole value, since any text may contain it."""
_SERIAL: Final = re.compile(r"(?=[A-Za-z]{0,11}\d)[0-9A-Za-z]{12}(?![0-9A-Za-z])")
"""The end of a long id. It is tainted by itself too, since the function may build several texts from it."""


class _Taint(NamedTuple):
    """Where a tainted value comes from."""

    step: Entry
    value: Value
    inputs: Inputs
    is_certain: bool
    """False if it only shares its hash with a value that differs."""


class Divergence:
    """Compares the steps that the function asks for with those that the journal had at the claim."""

    def __init__(self, recorded: Sequence[Entry]) -> None:
        accepted_at = max(
            (i for i, e in enumerate(recorded) if (e.kind, e.type) == ("retry", ACCEPT)), default=0
        )
        self._accepted = {entry.id for entry in recorded[:accepted_at] if entry.type in _STEP_TYPES}
        self._old = OldSteps(recorded)
        self._steps = {entry.id: entry for entry in recorded if _is_binding(entry)}
        """The outcome of each step, or else its beginning."""
        self._ended = {entry.id for entry in recorded if entry.kind in OUTCOME_KINDS or entry.kind == "ended"}
        self._records: dict[str, Entry] = {}
        """The first binding entry of each that says what data it had."""
        for entry in filter(_has_record, recorded):
            is_task_hash = entry.kind == "begun" and entry.data and entry.id in self._steps
            if _is_binding(entry) or is_task_hash:
                self._records.setdefault(entry.id, entry)
        self._shapes: defaultdict[str, set[Hashable]] = defaultdict(set)
        """By name: which inputs and fields the recorded steps had."""
        self._free: defaultdict[Hashable, dict[str, Entry]] = defaultdict(dict)
        """By name, shape and data: the recorded steps that the function has not asked for yet."""
        self._locations: defaultdict[Hashable, set[str]] = defaultdict(set)
        for entry in self._records.values():
            key = self._key(entry)
            self._shapes[key[0]].add(key[1])
            self._free[key][entry.id] = entry
            self._locations[key].add(fingerprint.locations if (fingerprint := _fingerprint(entry)) else "")
        self._lent: defaultdict[Hashable, list[Entry]] = defaultdict(list)
        """Likewise those whose outcomes have gone to a step with other data or locations."""
        self._lost: dict[tuple[str, str], Entry] = {}
        """By a step's name and a hash: the values that a lender had, and its borrower has not."""
        self._changed: dict[str, Inputs | None] = {}
        """The lenders whose compensations must not run, each with the inputs of its borrower."""
        self._tainted: dict[str, _Taint] = {}
        self._confirmed: set[str] = set()
        """The values of the steps that got the same data as in the first run."""
        self._early: list[tuple[Operation, Inputs]] = []
        """The steps that will run, but were asked for before the last recorded one."""
        self._unasked = {*self._records}

    def discard(self) -> None:
        """Drop the inputs, which may refer to the execution."""
        for held in (self._changed, self._tainted, self._early):
            held.clear()
        self._old.discard()

    # --- matching -------------------------------------------------------------------------------------------

    def task_matcher(self, name: str, inputs: Inputs) -> Callable[[Entry], bool]:
        """Return a test whether a recorded step is the first one of the task that now asks for this step."""

        def is_own(recorded: Entry) -> bool:
            if step_name(recorded) != name or not _has_record(recorded):
                return step_name(recorded) == name and not inputs.parts.data
            return self._has_data(recorded, inputs) and self._is_exact(recorded, inputs)

        return is_own

    def check(self, step: Operation, inputs: Inputs, patches: Collection[str], *, is_ending: bool) -> None:
        """Set the `twin` of a step that has changed places. Raises Halted.

        `patches` are those that the function has asked about. If the workflow `is_ending`, no further step
        runs, so only compensations matter.
        """
        own = self._records.get(step.id)
        self._unasked.discard(step.id)
        if step.id in self._accepted or (own is None and step.id in self._steps):
            return
        try:
            if own is not None and self._take_equal(step, own, inputs):
                return
            will_run = own is None or self._steps[step.id].kind == "begun"
            self._check_unmatched(step, inputs, will_run=will_run and not is_ending)
            if own is not None:
                self._lend(step, own, inputs, patches)
                for early, its_inputs in self._early:
                    self._check_unmatched(early, its_inputs, will_run=not is_ending)
            if own is None and self._unasked:
                self._early.append((step, inputs))
        except Halted:
            if not is_ending:
                raise
            self._changed[step.id] = None

    def _take_equal(self, step: Operation, own: Entry, inputs: Inputs) -> bool:
        """Give a step a recorded one with the same data and locations, if there is one."""
        key, name = self._key(own), step_name(own)
        is_own = own.id in self._free[key] and self._has_data(own, inputs)
        if is_own and self._is_exact(own, inputs):
            found: Entry | None = own
        elif is_own and _fingerprint(own) and len(self._locations[key]) == 1:
            return False  # a location has changed, and never told steps apart
        else:
            found = next((each for each in self._equal(name, inputs) if self._is_exact(each, inputs)), None)
        if found is None:
            return False
        self._take(step, found)
        self._confirmed.update(each.text for each in inputs.parts.values if each.kind is not list)
        return True

    def _take(self, step: Operation, found: Entry) -> None:
        if found.id != step.id:
            if not self._steps[step.id].kind == self._steps[found.id].kind == "done":
                self._changed[found.id] = None
                raise _moved(step.entry)
            step.twin = self._steps[found.id]
        del self._free[self._key(found)][found.id]

    def _lend(self, step: Operation, own: Entry, inputs: Inputs, patches: Collection[str]) -> None:
        """Give a step the outcome of a recorded one that had other data, or other locations."""
        name, key = step_name(own), self._key(own)
        is_free = own.id in self._free[key]
        has_own_data = is_free and self._has_data(own, inputs)
        lender = own if has_own_data and _fingerprint(own) else None
        if lender is None and (equal := [*self._equal(name, inputs)]):
            lender = max(equal, key=lambda each: (self._old.closeness(each, inputs.digest), each is own))
        if lender is not None:
            if not self._old.may_be(lender, inputs.digest):
                raise _moved(own)
            if len(self._locations[self._key(lender)]) > 1:
                self._changed[lender.id] = None
        elif not is_free:
            raise _moved(own)
        else:
            _check_patches(lender := own, inputs, patches)
            self._changed[own.id] = inputs
            if recorded := _fingerprint(own):
                self._taint(own, recorded, inputs.like(recorded.fields))
        self._take(step, lender)
        self._lent[self._key(lender)].append(lender)

    def _taint(self, step: Entry, recorded: Fingerprint, inputs: Inputs) -> None:
        """Find out which values a step has lost, and which it has got instead."""
        name, had, values = _group(step), recorded.value_hashes, inputs.parts.values
        lost = had - {*map(inputs.hash_of, values)}
        unproved = [each for each in values if inputs.hash_of(each) not in had]
        private = [*filter(inputs.is_private, unproved)]
        if inputs.hash_together([each.text for each in private]) == recorded.private:
            unproved, private = [each for each in unproved if not inputs.is_private(each)], []
            if not lost:  # nothing was replaced, unless it is a key
                unproved = [] if unproved else inputs.parts.keys
        elif recorded.private:
            lost |= {recorded.private}
            if len(private) > 1 and any(_SERIAL.search(each.text) for each in private):
                lost |= {_ANY_PRIVATE}
        self._lost |= {(name, each): step for each in lost}
        if any(each.text in inputs.journal for each in unproved) and inputs.has_in_journal(lost):
            raise _moved(step)  # it has another item of the journal
        outcome = self._steps.get(step.id, step)
        if step.type == "step" and (outcome.kind == "begun" or self._has_data(outcome, inputs)):
            return  # its last attempt gets the new values, or had them
        has_same_scalars = recorded.scalars and recorded.scalars == inputs.fingerprint.scalars
        for value in unproved:
            if value.text and not (has_same_scalars and inputs.is_scalar(value.input)):
                is_certain = len(private) < 2 or not inputs.is_private(value)
                taint = _Taint(step, value, inputs, is_certain)
                serials = (each for each in _SERIAL.findall(value.text) if not inputs.journal.has_part(each))
                self._tainted |= dict.fromkeys((value.text, *serials), taint)

    def _has_data(self, recorded: Entry, inputs: Inputs) -> bool:
        key = self._key(recorded)
        return key in self._keys(key[0], inputs, [key[1]])

    def _key(self, recorded: Entry) -> tuple[str, Hashable, str]:
        if fingerprint := _fingerprint(recorded):
            return step_name(recorded), fingerprint.fields, fingerprint.data
        return step_name(recorded), *self._old.shape_and_hash(recorded)

    def _keys(self, name: str, inputs: Inputs, shapes: Iterable[Hashable]) -> Iterator[Hashable]:
        """Yield the keys that a recorded step would have if it had these inputs."""
        for shape in shapes:
            if isinstance(shape, str):
                yield name, shape, inputs.fingerprint.data
                if (restricted := inputs.like(shape)) is not inputs:
                    yield name, shape, restricted.fingerprint.data
            else:
                yield from ((name, shape, each) for each in self._old.hashes(shape, inputs.digest))

    def _equal(self, name: str, inputs: Inputs) -> Iterator[Entry]:
        """Yield the free steps that had this data."""
        for key in self._keys(name, inputs, self._shapes[name]):
            yield from self._free.get(key, {}).values()

    def _is_exact(self, recorded: Entry, inputs: Inputs) -> bool:
        """Return whether a recorded step with the same data had the same locations too."""
        if (fingerprint := _fingerprint(recorded)) is None:
            return self._old.is_exact(recorded, inputs.digest)
        return fingerprint.locations in (
            inputs.fingerprint.locations,
            inputs.like(fingerprint.fields).fingerprint.locations,
        )

    # --- what must not happen -------------------------------------------------------------------------------

    def _check_unmatched(self, step: Operation, inputs: Inputs, *, will_run: bool) -> None:
        """Raise Halted if a step has what a lender had, or will run with a tainted value."""
        if not self._lent:
            return
        name = step_name(step.entry)
        keys = self._keys(name, inputs, self._shapes[name])
        lenders = [each for key in keys for each in self._lent.get(key, ()) if self._was(each, inputs)]
        for lender in (*lenders, *self._losers(name, inputs)):
            self._changed[lender.id] = None
            raise _moved(lender)
        if will_run:
            self._check_texts(inputs.texts, f"step {step.id}, {redact(step.entry.name)}")

    def _losers(self, group: str, inputs: Inputs) -> list[Entry]:
        """Return the lenders that had one of these values, which their borrowers have not."""
        if not self._lost:
            return []
        private = inputs.fingerprint.private
        hashes = [*map(inputs.hash_of, inputs.parts.values), private, private and _ANY_PRIVATE]
        return [self._lost[group, each] for each in hashes if (group, each) in self._lost]

    def check_call(self, recorded: Entry, inputs: Inputs) -> None:
        """Compare a call of another workflow with the recorded one that has its id. Raises Halted."""
        fingerprint = _fingerprint(recorded)
        if fingerprint and fingerprint.data != inputs.fingerprint.data:
            if recorded.id not in self._ended:
                raise Halted(_OTHER_CALL.format(name=recorded.name))
            for lender in self._losers(_group(recorded), inputs):
                raise _moved(lender)
            self._taint(recorded, fingerprint, inputs)

    def check_new_call(self, call: Entry, inputs: Inputs) -> None:
        """Raise Halted if a call has what a recorded one has lost, or a tainted value."""
        for lender in self._losers(_group(call), inputs):
            raise _moved(lender)
        self._check_texts([call.name, *inputs.texts], f"the workflow {call.name}")

    def _was(self, lender: Entry, inputs: Inputs) -> bool:
        return (
            self._is_exact(lender, inputs) if _fingerprint(lender) else self._old.was(lender, inputs.digest)
        )

    def check_output(self, data: str, target: str) -> None:
        """Raise Halted if JSON that leaves the workflow has a tainted value. `target` says where it goes."""
        if self._tainted:
            self._check_texts([*texts_in(data)], target)

    def _check_texts(self, texts: Sequence[str], target: str) -> None:
        joined = "\n".join(texts)
        whole = {*texts, *_SERIAL.findall(joined)} if self._tainted else set()
        for text, taint in [*self._tainted.items()]:
            is_long = len(text) >= _PART_CHARACTERS_MIN and (
                taint.value.kind is not list or text == taint.value.text
            )
            if not (text in whole or (is_long and text in joined)):
                continue
            is_confirmed = not taint.is_certain and taint.value.text in self._confirmed
            if is_confirmed or taint.inputs.are_shared([taint.value.input]):
                del self._tainted[text]
                continue
            step, had = taint.step, "had" if taint.is_certain else "may have had"
            raise Halted(
                _REACHES.format(
                    id=step.id, name=redact(step.name), had=had, input=taint.value.input.name, target=target
                )
            )

    def check_compensation(self, step: Entry) -> None:
        """Raise Halted if a compensation would not get what its step got, apart from shared state."""
        if step.id not in self._changed or step.id in self._accepted:
            return
        if (inputs := self._changed[step.id]) is not None:
            recorded = self._records[step.id]
            if fingerprint := _fingerprint(recorded):
                inputs = inputs.like(fingerprint.fields)
                has_same_scalars = fingerprint.scalars == inputs.fingerprint.scalars != ""
            else:
                has_same_scalars = self._old.has_same_scalars(recorded, inputs.digest)
            others = [each for each in inputs.given if not inputs.is_scalar(each)]
            if has_same_scalars and others and inputs.are_shared(others):
                return
        raise Halted(_OTHER_UNDO.format(id=step.id, name=redact(step.name), undo=redact(step.undo)))


_STEP_TYPES: Final = ("step", "transaction", "post")
_ANY_PRIVATE: Final = "any"
"""Stands for a hash in `_lost` if a new id in each run may hide that another private value has moved."""


def _fingerprint(entry: Entry) -> Fingerprint | None:
    return Fingerprint.decode(entry.sibling) if entry.sibling.startswith(FINGERPRINT_START) else None


def _group(entry: Entry) -> str:
    """Return what the steps or calls that could change places have in common."""
    return f"{entry.type} {entry.data.partition(' ')[2]}" if entry.kind == "call" else step_name(entry)


def _has_record(entry: Entry) -> bool:
    return bool(entry.sibling or entry.arguments or (entry.kind == "begun" and entry.data))


def _is_binding(entry: Entry) -> bool:
    """Return whether an entry ties a step's id to its data: by an outcome, an undo or a barrier."""
    is_begun = entry.kind == "begun" and (entry.undo != "" or entry.type != "step")
    return entry.type in _STEP_TYPES and (is_begun or entry.kind in OUTCOME_KINDS)


def _moved(step: Entry) -> Halted:
    return Halted(_MOVED.format(name=redact(step.name), id=step.id))


def _check_patches(recorded: Entry, inputs: Inputs, known: Collection[str]) -> None:
    """Code from which a patch was removed computes the same data. Code from before it does not."""
    missing = [name for name in recorded.patches.split() if name not in known and name[0] != ELSEWHERE]
    if missing and recorded.arguments and not inputs.digest.matches(recorded.arguments, recorded.fields):
        raise Halted(_LACKS_PATCH.format(id=recorded.id, name=redact(recorded.name), patch=missing[0]))
