"""tx retry, rollback and stop: list the affected transactions, ask for confirmation, act, and report.

These commands act only on the transactions that they listed, even if others match by then. Each request
names the stage in which its transaction was listed, so the coordinator refuses it for one that has recovered
or moved on.
"""

import argparse
from collections import Counter, defaultdict
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from typing import Final

from quorumlog._text.printable import printable
from quorumlog_cli.commands.tx.options import FINAL_STATUSES, filters
from quorumlog_cli.console.confirmation import can_prompt, confirm, print_warning, report_declined
from quorumlog_cli.console.exits import Exit, UsageError, complain
from quorumlog_cli.console.format import columns, short
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.progress import Progress
from quorumlog_cli.tx import rendering
from quorumlog_cli.tx.client import CoordinatorClient, Json, RequestError

CONCURRENT_REQUESTS: Final = 8
"""Thousands of sequential requests would take minutes; more concurrency would slow down the participants."""
UNAVAILABLE_MAX: Final = 2 * CONCURRENT_REQUESTS
"""Give up after this many consecutive requests that no node could serve: the rest would fail as well."""

_PAGE_SIZE: Final = 1_000
_IDS_MAX: Final = 50
_FIELDS: Final = ("gid", "type", "status", "stage", "irreversible", "attention", "is_held")
"""The fields to keep of each transaction. There may be 100,000 transactions."""
_EXAMPLE_IDS_MAX: Final = 3


@dataclass(frozen=True, slots=True)
class Intervention:
    """The definition of an intervention command."""

    name: str
    """The name of the command, and of the action in the coordinator's API."""
    statuses: Sequence[str]
    """The statuses that the command applies to, in lifecycle order, so that searching them in turn misses no
    transaction."""
    effect: Callable[[Json], str]
    """Summarizes what happens to a transaction."""
    warning: Callable[[Json], Iterator[str]]
    """Describes what happens to each step of a transaction."""
    result: str
    prompts: bool = True
    """Whether the command asks for confirmation even for transactions selected by id."""


_UNFINISHED: Final = ("prepared", "submitted", "aborting")
RETRY: Final = Intervention(
    "retry", _UNFINISHED, rendering.retry_effect, rendering.retry_warning, "retried", prompts=False
)
ROLLBACK: Final = Intervention(
    "rollback", _UNFINISHED[:2], rendering.rollback_effect, rendering.rollback_warning, "being rolled back"
)
STOP: Final = Intervention("stop", _UNFINISHED, rendering.stop_effect, rendering.stop_warning, "stopped")
ALL: Final = (RETRY, ROLLBACK, STOP)


class InterventionRun:
    """One invocation of retry, rollback or stop."""

    def __init__(
        self, args: argparse.Namespace, client: CoordinatorClient, output: Output, intervention: Intervention
    ) -> None:
        self._args = args
        self._command = f"quorumlog {args.command}"
        self._client = client
        self._output = output
        self._intervention = intervention
        self._stages: dict[str, str] = {}

    def run(self) -> Exit:
        """Select the transactions, confirm, and act. Raises RequestError, UsageError."""
        args, gids, query = self._args, list(dict.fromkeys(self._args.gids)), filters(self._args)
        if not query:
            raise UsageError("name transactions, or select them, e.g. with --attention or --stuck 5m")
        if gids and len(query) > len(args.gids):
            raise UsageError("pass ids or filters, not both")
        is_confirmed = args.yes or bool(gids and not self._intervention.prompts)
        if gids and is_confirmed and not args.dry_run and not can_prompt():
            return self._act_on_ids(gids)
        selected = self._fetch_by_id(gids) if gids else self._search(dict(query))
        affected = [transaction for transaction in selected if not self._skip_reason(transaction)]
        if not (gids and is_confirmed):  # otherwise the decision was made before this listing
            self._stages = {each["gid"]: each.get("stage", "") for each in selected}
        if not affected:
            return self._report_nothing_to_do(selected)
        if args.dry_run or not (is_confirmed or can_prompt()):
            return self._preview(selected, affected)
        if is_confirmed:
            print_warning(self._describe_plan(selected))
        elif not confirm(self._describe_plan(selected)):
            return report_declined(args)
        return self._act_on_ids(gids) if gids else self._act_on_matches([each["gid"] for each in affected])

    # --- selection ------------------------------------------------------------------------------------------

    def _search(self, query: dict[str, str]) -> list[Json]:
        """Return the matching transactions that can be changed."""
        wanted = query.get("status")
        if wanted in FINAL_STATUSES:
            return []
        selected: dict[str, Json] = {}
        with Progress() as progress:
            for status in self._intervention.statuses if wanted is None else [wanted]:
                cursor, is_last = "", False
                while not is_last:
                    page = {**query, "status": status, "limit": str(_PAGE_SIZE), "cursor": cursor}
                    response = self._client.transactions(page.items())
                    selected.update((each["gid"], _summary(each)) for each in response["transactions"])
                    cursor = response["next_cursor"]
                    is_last = not cursor
                    progress.update(f"{len(selected)} found")
        return [*selected.values()]

    def _fetch_by_id(self, gids: Sequence[str]) -> list[Json]:
        """Return the transactions with these ids, in any status. An unknown id gets an empty status."""
        selected: dict[str, Json] = {gid: {"gid": gid, "status": ""} for gid in gids}
        for start in range(0, len(gids), _IDS_MAX):
            response = self._client.transactions([("id", gid) for gid in gids[start : start + _IDS_MAX]])
            selected.update((each["gid"], _summary(each)) for each in response["transactions"])
        return [*selected.values()]

    def _skip_reason(self, transaction: Json) -> str | None:
        """Return why the command would skip a transaction, or None."""
        status = transaction["status"]
        if not status:
            return "there is no such transaction"
        if self._args.cause and transaction["is_held"]:
            return "it is held after a restore. Decide it by its id"
        if status not in self._intervention.statuses:
            return "it is being rolled back already" if status == "aborting" else "it has already ended"
        return (printable(transaction["no_rollback"]) or None) if self._intervention is ROLLBACK else None

    def _describe_plan(self, selected: Sequence[Json]) -> Iterator[str]:
        """Describe what would happen: step by step for a single transaction, in groups for several."""
        if len(selected) == 1:
            return self._intervention.warning(self._client.transaction(selected[0]["gid"]))
        return self._summarize(selected)

    def _summarize(self, selected: Sequence[Json]) -> Iterator[str]:
        groups = _Groups("WHAT HAPPENS")
        for transaction in selected:
            reason = self._skip_reason(transaction)
            effect = f"{transaction['type']}: {self._intervention.effect(transaction)}" if not reason else ""
            groups.add(transaction["gid"], effect or f"nothing: {reason}")
        return groups.lines()

    def _report_nothing_to_do(self, selected: Sequence[Json]) -> Exit:
        if not selected:
            complain(self._command, "no unfinished transaction matches")
        elif not self._args.gids:
            print_warning(self._summarize(selected))
        for transaction in selected if self._args.gids else ():
            complain(self._command, f"{short(transaction['gid'])}: {self._skip_reason(transaction)}")
        is_done = self._intervention is ROLLBACK and all(each["status"] == "aborting" for each in selected)
        return Exit.OK if is_done or not self._args.gids else Exit.REFUSED

    def _preview(self, selected: Sequence[Json], affected: Sequence[Json]) -> Exit:
        """Print what would happen. Without --dry-run, the missing confirmation is a usage error."""
        if self._output.is_json:
            for transaction in affected:
                self._output.json(transaction)
        else:
            self._output.text_lines(self._describe_plan(selected))
        if self._args.dry_run:
            return Exit.OK
        self._output.flush()
        reason = "this needs confirmation, but there is no terminal; pass --yes to confirm"
        complain(self._command, f"nothing was changed: {reason}")
        return Exit.USAGE

    # --- execution ------------------------------------------------------------------------------------------

    def _request(self, gid: str) -> Json:
        reason = getattr(self._args, "reason", "")
        return self._client.intervene(gid, self._intervention.name, reason, self._stages.get(gid, ""))

    def _result(self, transaction: Json) -> str:
        """Say what has happened to a transaction, in words that many share."""
        if transaction.get("was_needless"):
            return f"left alone: it was {self._effect(transaction)} already"
        if self._intervention is RETRY and not transaction["is_retried"]:
            return "left alone: none of its calls is in backoff"
        return "; ".join([self._effect(transaction), *rendering.warnings(transaction)])

    def _effect(self, transaction: Json) -> str:
        if self._intervention is ROLLBACK and rendering.has_ended(transaction):
            return rendering.shown_status(transaction)
        return self._intervention.result

    def _describe(self, transaction: Json) -> str:
        """Describe a transaction's state after the intervention."""
        if self._intervention is RETRY:
            return rendering.next_event(transaction, self._client.now) or self._intervention.result
        return rendering.describe_state(transaction)

    @staticmethod
    def _strip_id(error: RequestError, gid: str) -> str:
        """Return the error message without the transaction id, so that errors can be grouped."""
        return str(error).replace(f"transaction {short(gid)}", "it").replace(f"workflow {short(gid)} ", "it ")

    def _act_on_ids(self, gids: Sequence[str]) -> Exit:
        """Act on the transactions selected by id, and print a line for each."""
        status = Exit.OK
        for gid, result in run_concurrently(self._request, gids):
            if isinstance(result, RequestError):
                complain(self._command, str(result))  # the others may succeed
                status = max(status, result.exit_status)
            elif self._output.is_json:
                self._output.json(result)
            else:
                text = self._result(result) if result.get("was_needless") else self._describe(result)
                self._output.line(f"{printable(gid)}: {text}")
        return status

    def _act_on_matches(self, gids: Sequence[str]) -> Exit:
        """Act on the transactions that a filter selected, and print how many had each result."""
        groups = _Groups("RESULT")
        status, done, unavailable, stop_reason = Exit.OK, 0, 0, ""
        try:
            with Progress() as progress, closing(run_concurrently(self._request, gids)) as attempts:
                for gid, result in attempts:
                    done += 1
                    progress.update(f"{done} of {len(gids)}")
                    if isinstance(result, RequestError):
                        status = max(status, result.exit_status)
                        unavailable = unavailable + 1 if result.exit_status is Exit.UNAVAILABLE else 0
                        groups.add(gid, self._strip_id(result, gid), is_named=True)
                        result = {"gid": gid, "error": str(result)}
                    else:
                        unavailable = 0
                        groups.add(gid, self._result(result))
                    if self._output.is_json:
                        self._output.json(result)
                    if unavailable >= UNAVAILABLE_MAX:
                        stop_reason = "gave up because no node is available"
                        break
        except KeyboardInterrupt:
            status, stop_reason = Exit.INTERRUPTED, "interrupted"
        if not self._output.is_json:
            self._output.text_lines(groups.lines())
        if stop_reason and done < len(gids):
            self._output.flush()
            note = f"{len(gids) - done} more were skipped, except possibly the next {CONCURRENT_REQUESTS}"
            complain(self._command, f"{stop_reason}: {note}")
        return status


def run_concurrently(
    request: Callable[[str], Json], gids: Sequence[str]
) -> Generator[tuple[str, Json | RequestError]]:
    """Run `request` concurrently for the ids. Yield each id, in order, with its response or error."""

    def attempt(gid: str) -> tuple[str, Json | RequestError]:
        try:
            return gid, request(gid)
        except RequestError as error:
            return gid, error

    pool = ThreadPoolExecutor(CONCURRENT_REQUESTS)
    try:
        yield from pool.map(attempt, gids)
    finally:  # the caller may stop early
        pool.shutdown(cancel_futures=True)


def _summary(transaction: Json) -> Json:
    no_rollback = transaction["explanation"]["no_rollback"]
    return {name: transaction.get(name, "") for name in _FIELDS} | {"no_rollback": no_rollback}


class _Groups:
    """Groups and counts transactions by a descriptive text."""

    def __init__(self, title: str) -> None:
        self._header = ("TRANSACTIONS", "IDS", title)
        self._counts: Counter[str] = Counter()
        self._examples: defaultdict[str, list[str]] = defaultdict(list)
        self._named: defaultdict[str, list[str]] = defaultdict(list)

    def add(self, gid: str, text: str, *, is_named: bool = False) -> None:
        """With `is_named`, the id is printed even if there is no room for it in the table."""
        if is_named:
            self._named[text].append(printable(gid))
        self._counts[text] += 1
        if self._counts[text] <= _EXAMPLE_IDS_MAX:
            self._examples[text].append(short(gid))
        elif self._counts[text] == _EXAMPLE_IDS_MAX + 1:
            self._examples[text].append("...")

    def lines(self) -> Iterator[str]:
        counts = self._counts.most_common()
        rows = [(str(count), ", ".join(self._examples[text]), text) for text, count in counts]
        yield from columns([self._header, *rows])
        for text, gids in self._named.items():
            if len(gids) > _EXAMPLE_IDS_MAX:
                yield from ("", f"{text}:", *(f"  {gid}" for gid in gids))
