"""Matches each replayed step to the recorded step with the same data (`fingerprints.py`), or halts.

A step's *data* is its plain argument values. Its *locations* are URL hosts and the names of global objects.
The outcome that a replayed step receives depends on where the journal has a step with the same data:

    recorded step with the same data        outcome that the replayed step receives
    --------------------------------------  ----------------------------------------------------------------
    at the same position                    that step's outcome
    at another position, and both are done  that step's outcome, as when iterating over a set in a new order
    none                                    the outcome of the step at the same position, despite its data

In the last case, the replayed step *borrows* the outcome, and the recorded step is its *lender*. The values
that changed are *tainted* (see `taints.py`). The workflow halts if a tainted value reaches a step that will
run, a child workflow or the result, or if the borrowing step must be compensated. It also halts if another
step turns out to have the lender's data, because the two were then reordered: one would be skipped and the
other repeated.

If several steps have the same data, one with the same locations is preferred. Locations are never tainted.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from ..._protocol.entries import ELSEWHERE, OUTCOME_KINDS, Entry
from ..._protocol.holds import ACCEPT, DIFFERS
from ..._protocol.redaction import redact
from ..migrations.digests import OldSteps
from ..replay.identity import describe_step, step_name
from ..replay.replay import Replay
from ..replay.scopes import Operation
from ..signals import Nondeterminism
from .fingerprints import Fingerprint, Inputs, fingerprint_of, iter_json_scalars
from .inputs import Value, plain_value
from .taints import Difference, Taints

_ACCEPT_HINT: Final = "If the difference is harmless, run `quorumlog tx accept`"
_TAINTED: Final = (
    f"{DIFFERS}: step {{id}}, {{name}}, {{had}} another `{{input}}` in the first run, and the new value would"
    " reach {target}. After a deploy, put the change behind run.patched. Otherwise take times and random"
    f" values from run.now(), run.uuid() or a step. {_ACCEPT_HINT}"
)
_REORDERED: Final = (
    f"{DIFFERS}: steps of {{name}} have changed places, so an effect would be skipped or repeated. "
    "Step {id} had other data in the first run. Loop in a fixed order, as over sorted(items), and take times"
    f" and random values from run.now(), run.uuid() or a step. {_ACCEPT_HINT}"
)
_UNDO_CHANGED: Final = (
    f"{DIFFERS}: step {{id}}, {{name}}, had other arguments in the first run than its compensation {{undo}}"
    f" would get now. A worker with the code that ran the step can roll it back. {_ACCEPT_HINT}. Otherwise"
    " undo the step by hand, and say so with `quorumlog tx done`"
)
_CALL_CHANGED: Final = (
    "nondeterminism: its unfinished call of the workflow {name} had other data in the first run, and would be"
    " rejected now. Code that passes the recorded data can resume it. After a deploy, put the change behind"
    " run.patched. Otherwise take times and random values from run.now(), run.uuid() or a step"
)
_MISSING_PATCH: Final = (
    f"{DIFFERS}: step {{id}}, {{name}}, ran with the patch {{patch}}, and this code gives it other arguments."
    f" A worker with that patch can resume it. {_ACCEPT_HINT}"
)

STEP_TYPES: Final = ("step", "transaction", "post")


class Divergence:
    """Compares the steps that the function requests with those in the journal at the time of the claim."""

    def __init__(self, journal: Sequence[Entry]) -> None:
        accepts = [
            index for index, entry in enumerate(journal) if (entry.kind, entry.type) == ("retry", ACCEPT)
        ]
        self._exempt = {entry.id for entry in journal[: max(accepts, default=0)] if entry.type in STEP_TYPES}
        """The ids of the steps recorded before the last `tx accept`, which may differ."""
        self._finished = {
            entry.id for entry in journal if entry.kind in OUTCOME_KINDS or entry.kind == "ended"
        }
        self._recorded = RecordedSteps(journal)
        self._taints = Taints()
        self._changed_steps: dict[str, Inputs | None] = {}
        """The new inputs of each recorded step whose inputs changed, or None if its undo must not run."""
        self._unrequested_ids = {*self._recorded.records}
        self._early_steps: list[tuple[Operation, Inputs]] = []
        """New steps that the function requested before the last recorded step. They have not started."""

    def discard(self) -> None:
        """Drop all inputs, since they may form a reference cycle with the execution."""
        self._taints, self._changed_steps, self._early_steps = Taints(), {}, []
        self._recorded.old.discard()

    def has_changed(self, step_id: str) -> bool:
        """Return whether a step's data differs from the journal, which may cause a halt later."""
        return step_id in self._changed_steps and step_id not in self._exempt

    def has_renamed_field(self, step_id: str) -> bool:
        """Return whether a step's data has one field in place of another, and a value has changed with it."""
        inputs = self._changed_steps.get(step_id) if self.has_changed(step_id) else None
        if inputs is None or (recorded := fingerprint_of(self._recorded.records[step_id])) is None:
            return False
        is_renamed = recorded.field_tags - inputs.parts.fields and inputs.parts.fields - recorded.field_tags
        return bool(is_renamed and (self._taints or Difference.between(recorded, inputs).lost))

    # --- steps ----------------------------------------------------------------------------------------------

    def task_matcher(self, name: str, inputs: Inputs) -> Callable[[Entry], bool]:
        """Return a predicate that matches the recorded first step of the task now requesting this step."""

        def matches(recorded: Entry) -> bool:
            if step_name(recorded) != name:
                return False
            if not has_inputs(recorded):
                return not inputs.parts.data
            return self._recorded.has_same_data(recorded, inputs) and self._recorded.has_same_locations(
                recorded, inputs
            )

        return matches

    def check(self, step: Operation, inputs: Inputs, replay: Replay, *, is_ending: bool) -> None:
        """Match a step to a recorded step, which becomes its `twin` if their positions differ.

        `is_ending` means that no further steps will run, so a difference only matters for compensations.
        """
        entry, outcome = self._recorded.records.get(step.id), self._recorded.outcomes.get(step.id)
        self._unrequested_ids.discard(step.id)
        try:
            if outcome is None:
                self._check_unmatched(step, inputs, will_run=not is_ending)
                self._early_steps += [(step, inputs)] if self._unrequested_ids else []
            elif (
                entry is not None
                and not self._match_exactly(step, entry, inputs)
                and step.id not in self._exempt
            ):
                if step.id in replay.displaced:
                    raise self._reorder_error(entry)
                self._check_unmatched(step, inputs, will_run=outcome.kind == "begun" and not is_ending)
                self._borrow(step, entry, inputs, replay.patches)
                for early, early_inputs in self._early_steps:
                    self._check_unmatched(early, early_inputs, will_run=not is_ending)
        except Nondeterminism:
            if not (is_ending or (outcome is not None and step.id in self._exempt)):
                raise
            self._changed_steps[step.id] = None

    def _match_exactly(self, step: Operation, entry: Entry, inputs: Inputs) -> bool:
        """Match a step to a recorded step with the same data and locations, if there is one."""
        recorded = self._recorded
        if recorded.is_unmatched(entry) and recorded.has_same_data(entry, inputs):
            if recorded.has_same_locations(entry, inputs):
                self._assign(step, entry)
                self._taints.confirm(inputs)
                return True
            if fingerprint_of(entry) and not recorded.needs_locations(entry):
                return False
        for other in recorded.find_unmatched(step_name(entry), inputs):
            if recorded.has_same_locations(other, inputs):
                self._assign(step, other)
                return True
        return False

    def _assign(self, step: Operation, match: Entry, *, is_borrowed: bool = False) -> None:
        outcomes = self._recorded.outcomes
        if match.id != step.id:
            if not outcomes[step.id].kind == outcomes[match.id].kind == "done":
                raise self._reorder_error(match)
            step.twin = outcomes[match.id]
        self._recorded.take(match, is_borrowed=is_borrowed)

    def _borrow(self, step: Operation, entry: Entry, inputs: Inputs, patches: Collection[str]) -> None:
        """Borrow the outcome of a step that differs only in its locations or, failing that, of `entry`."""
        recorded, old = self._recorded, self._recorded.old
        if fingerprint_of(entry) and recorded.is_unmatched(entry) and recorded.has_same_data(entry, inputs):
            lender: Entry | None = entry
        else:
            equal = recorded.find_unmatched(step_name(entry), inputs)
            lender = max(
                equal, key=lambda other: (old.similarity(other, inputs.digest), other is entry), default=None
            )
        if lender is not None:
            if not old.could_match(lender, inputs.digest):
                raise self._reorder_error(entry)
            if recorded.needs_locations(lender):
                self._changed_steps[lender.id] = None
        elif not recorded.is_unmatched(entry):
            raise self._reorder_error(entry)
        else:
            _check_patches(entry, inputs, patches)
            self._changed_steps[entry.id] = inputs
            if fingerprint := fingerprint_of(entry):
                outcome = recorded.outcomes[entry.id]
                is_retried = entry.type == "step" and (
                    outcome.kind == "begun" or recorded.has_same_data(outcome, inputs)
                )
                self._note_difference(
                    entry, fingerprint, inputs.restricted_to(fingerprint.fields), is_retried=is_retried
                )
        self._assign(step, lender or entry, is_borrowed=True)

    def _check_unmatched(self, step: Operation, inputs: Inputs, *, will_run: bool) -> None:
        """Raise if another step borrowed this step's outcome, or it will run with a tainted value."""
        for lender in self._recorded.find_lenders(step_name(step.entry), inputs):
            raise self._reorder_error(lender)
        self._check_lost(step.entry, inputs)
        if will_run and self._taints:
            self._check_tainted([*_path_values(step.entry), *inputs.all_values], describe_step(step.entry))

    def check_compensation(self, step: Entry) -> None:
        """Raise if a compensation's inputs would differ from its step's, apart from shared state."""
        if not self.has_changed(step.id):
            return
        if (inputs := self._changed_steps[step.id]) is not None:
            recorded = self._recorded.records[step.id]
            if fingerprint := fingerprint_of(recorded):
                inputs = inputs.restricted_to(fingerprint.fields)
                has_same_scalars = fingerprint.scalars == inputs.fingerprint.scalars != ""
            else:
                has_same_scalars = self._recorded.old.has_same_scalars(recorded, inputs.digest)
            others = [argument for argument in inputs.arguments if not inputs.is_scalar(argument)]
            if has_same_scalars and others and inputs.are_shared(others):
                return
        raise Nondeterminism(_UNDO_CHANGED.format(id=step.id, name=redact(step.name), undo=redact(step.undo)))

    # --- calls to other workflows, and the result -----------------------------------------------------------

    def check_call(self, recorded: Entry, inputs: Inputs) -> None:
        """Compare a call with the recorded call that has the same id. Raises Nondeterminism."""
        fingerprint = fingerprint_of(recorded)
        if fingerprint and fingerprint.data != inputs.fingerprint.data:
            if recorded.id not in self._finished:
                raise Nondeterminism(_CALL_CHANGED.format(name=recorded.name))
            self._check_lost(recorded, inputs)
            self._note_difference(recorded, fingerprint, inputs)

    def check_new_call(self, call: Entry, inputs: Inputs) -> None:
        """Raise if a call has a tainted value, or a value that a recorded call no longer passes."""
        self._check_lost(call, inputs)
        self._check_tainted([plain_value(call.name), *inputs.all_values], f"the workflow {call.name}")

    def check_output(self, data: str, target: str) -> None:
        """Raise if outgoing JSON contains a tainted value. `target` names its destination."""
        if self._taints:
            self._check_tainted([*map(plain_value, iter_json_scalars(data))], target)

    # --- values that differ ---------------------------------------------------------------------------------

    def _note_difference(
        self, step: Entry, recorded: Fingerprint, inputs: Inputs, *, is_retried: bool = False
    ) -> None:
        """Taint a step's changed values, except if `is_retried`, when its last attempt uses the new ones."""
        difference = Difference.between(recorded, inputs)
        if difference.swaps_journal_values(inputs):
            raise self._reorder_error(step)
        self._taints.record_lost(step, difference)
        if not is_retried:
            self._taints.taint(step, difference, inputs)

    def _check_lost(self, step: Entry, inputs: Inputs) -> None:
        for earlier_step in self._taints.find_steps_that_lost(step, inputs):
            raise self._reorder_error(earlier_step)

    def _check_tainted(self, values: Sequence[Value], target: str) -> None:
        if taint := self._taints.find(values):
            step, had = taint.step, "had" if taint.is_certain else "may have had"
            name, argument = redact(step.name), taint.value.input.name
            raise Nondeterminism(
                _TAINTED.format(id=step.id, name=name, had=had, input=argument, target=target)
            )

    def _reorder_error(self, step: Entry) -> Nondeterminism:
        """Return the error for a reordered recorded step, and block its compensation."""
        self._changed_steps[step.id] = None
        return Nondeterminism(_REORDERED.format(name=redact(step.name), id=step.id))


def _path_values(step: Entry) -> list[Value]:
    return [plain_value(step_name(step))] if step.type == "post" else []


def _check_patches(recorded: Entry, inputs: Inputs, patches: Collection[str]) -> None:
    """Raise if a step was recorded under a patch that this code lacks, and its data now differs."""
    missing = [name for name in recorded.patches.split() if name not in patches and name[0] != ELSEWHERE]
    if missing and recorded.arguments and not inputs.digest.matches(recorded.arguments, recorded.fields):
        raise Nondeterminism(
            _MISSING_PATCH.format(id=recorded.id, name=redact(recorded.name), patch=missing[0])
        )


class _Key(NamedTuple):
    name: str
    shape: Hashable
    """The inputs and fields that the step had. Any added by a later deploy are ignored."""
    data: str


class RecordedSteps:
    """An index of the recorded steps by their inputs. Each can be matched to one replayed step."""

    def __init__(self, journal: Sequence[Entry]) -> None:
        self.old = OldSteps(journal)
        self.outcomes = {entry.id: entry for entry in journal if _pins_data(entry)}
        """Each step's outcome, or its `begun` entry if it has none."""
        self.records: dict[str, Entry] = {}
        """For each step, the entry that records the data of its first attempt."""
        for entry in filter(has_inputs, journal):
            if _pins_data(entry) or (entry.kind == "begun" and entry.data and entry.id in self.outcomes):
                self.records.setdefault(entry.id, entry)
        self._shapes: defaultdict[str, set[Hashable]] = defaultdict(set)
        self._unmatched: defaultdict[_Key, dict[str, Entry]] = defaultdict(dict)
        self._lenders: defaultdict[_Key, list[Entry]] = defaultdict(list)
        self._locations: defaultdict[_Key, set[str]] = defaultdict(set)
        for entry in self.records.values():
            key, fingerprint = self._key(entry), fingerprint_of(entry)
            self._shapes[key.name].add(key.shape)
            self._unmatched[key][entry.id] = entry
            self._locations[key].add(fingerprint.locations if fingerprint else "")

    def is_unmatched(self, recorded: Entry) -> bool:
        return recorded.id in self._unmatched[self._key(recorded)]

    def take(self, recorded: Entry, *, is_borrowed: bool = False) -> None:
        """Assign a recorded step to a replayed step. `is_borrowed` means their data or locations differ."""
        key = self._key(recorded)
        del self._unmatched[key][recorded.id]
        if is_borrowed:
            self._lenders[key].append(recorded)

    def find_unmatched(self, name: str, inputs: Inputs) -> Iterator[Entry]:
        for key in self._keys(name, inputs, self._shapes[name]):
            yield from self._unmatched.get(key, {}).values()

    def find_lenders(self, name: str, inputs: Inputs) -> Iterator[Entry]:
        """Yield the steps that had these inputs, but whose outcomes another step has borrowed."""
        for key in self._keys(name, inputs, self._shapes[name]) if self._lenders else ():
            for step in self._lenders.get(key, ()):
                if self.has_same_locations(step, inputs) or self.old.matches_distinctly(step, inputs.digest):
                    yield step

    def has_same_data(self, recorded: Entry, inputs: Inputs) -> bool:
        key = self._key(recorded)
        return key in self._keys(key.name, inputs, [key.shape])

    def has_same_locations(self, recorded: Entry, inputs: Inputs) -> bool:
        """Return whether a recorded step with the same data had the same locations too."""
        if (fingerprint := fingerprint_of(recorded)) is None:
            return self.old.is_exact(recorded, inputs.digest)
        forms = inputs, inputs.restricted_to(fingerprint.fields)
        return any(form.fingerprint.locations == fingerprint.locations for form in forms)

    def needs_locations(self, recorded: Entry) -> bool:
        """Return whether a step differs from another recorded step only in its locations."""
        return len(self._locations[self._key(recorded)]) > 1

    def _key(self, recorded: Entry) -> _Key:
        if fingerprint := fingerprint_of(recorded):
            return _Key(step_name(recorded), fingerprint.fields, fingerprint.data)
        return _Key(step_name(recorded), *self.old.shape_and_hash(recorded))

    def _keys(self, name: str, inputs: Inputs, shapes: Iterable[Hashable]) -> Iterator[_Key]:
        """Yield the keys that a recorded step would have if it had these inputs."""
        for shape in shapes:
            if isinstance(shape, str):
                yield _Key(name, shape, inputs.fingerprint.data)
                if (restricted := inputs.restricted_to(shape)) is not inputs:
                    yield _Key(name, shape, restricted.fingerprint.data)
            else:
                yield from (_Key(name, shape, digest) for digest in self.old.hashes(shape, inputs.digest))


def has_inputs(entry: Entry) -> bool:
    """Return whether an entry records anything about its step's inputs."""
    return bool(entry.sibling or entry.arguments or (entry.kind == "begun" and entry.data))


def _pins_data(entry: Entry) -> bool:
    """Return whether an entry fixes its step's data, as an outcome, an undo or a barrier does."""
    is_begun = entry.kind == "begun" and (entry.undo != "" or entry.type != "step")
    return entry.type in STEP_TYPES and (is_begun or entry.kind in OUTCOME_KINDS)
