"""tx purge: count the finished transactions that match, ask for confirmation, and remove them.

Transactions that finish after the count starts are never removed.
"""

import argparse
from dataclasses import dataclass, field
from typing import Final

from quorumlog_cli.commands.tx.options import filters
from quorumlog_cli.console.confirmation import can_prompt, confirm, report_declined
from quorumlog_cli.console.exits import Exit, UsageError, complain
from quorumlog_cli.console.format import short
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.progress import Progress
from quorumlog_cli.tx.client import CoordinatorClient, RequestError

_COMMAND: Final = "quorumlog tx purge"
_IDS_MAX: Final = 50
_EXAMPLE_IDS_MAX: Final = 3
_WARNING: Final = "Their steps, payloads and timelines are deleted for good. Their ids and outcomes stay."


@dataclass(slots=True)
class _Tally:
    """The running totals of one pass over the matching transactions."""

    is_dry_run: bool
    finished_before: str = ""
    purged: int = 0
    kept: int = 0
    examples: list[str] = field(default_factory=list)

    def describe(self) -> str:
        examples = ", ".join(map(short, self.examples))
        more = ", ..." if self.purged > len(self.examples) else ""
        subject = f"{self.purged} finished transaction{'s' if self.purged != 1 else ''}"
        summary = f"{'would purge' if self.is_dry_run else 'purged'} {subject}"
        return f"{summary}: {examples}{more}" if examples else summary


def run(args: argparse.Namespace, client: CoordinatorClient, output: Output) -> Exit:
    """Count, confirm and purge. Raises RequestError, UsageError."""
    query = filters(args)
    if not query:
        raise UsageError("name transactions, or select them, e.g. with --until 1h or --service shop")
    if args.gids and len(query) > len(args.gids):
        raise UsageError("pass ids or filters, not both")
    preview = _Tally(is_dry_run=True)
    if args.dry_run or not args.yes:
        _sweep(args, client, preview)
        if args.dry_run or not preview.purged:
            return _report(args, preview, output)
        if not can_prompt():
            _report(args, preview, output)
            reason = "this needs confirmation, but there is no terminal; pass --yes to confirm"
            complain(_COMMAND, f"nothing was changed: {reason}")
            return Exit.USAGE
        if not confirm([f"This {preview.describe()}", _WARNING]):
            return report_declined(args)
    done = _Tally(is_dry_run=False, finished_before=preview.finished_before)
    try:
        _sweep(args, client, done)
    except KeyboardInterrupt:
        complain(_COMMAND, f"interrupted after at least {done.purged}: run it again to purge the rest")
        return Exit.INTERRUPTED
    except RequestError as error:
        if not done.purged:
            raise
        advice = f"purged {done.purged} before that: run it again to purge the rest"
        raise RequestError(f"{error}; {advice}", Exit.UNKNOWN) from None
    return _report(args, done, output)


def _sweep(args: argparse.Namespace, client: CoordinatorClient, tally: _Tally) -> None:
    """Request all pages, and add the results to `tally`."""
    ids = [("id", gid) for gid in dict.fromkeys(args.gids)]
    queries = [ids[start : start + _IDS_MAX] for start in range(0, len(ids), _IDS_MAX)]
    with Progress() as progress:
        for query in queries or [filters(args)]:
            cursor, is_last = "", False
            while not is_last:
                position = [("finished_before", tally.finished_before), ("cursor", cursor)]
                page = client.purge([*query, *position], is_dry_run=tally.is_dry_run)
                tally.purged += len(page["purged"])
                tally.kept += len(page["kept"])
                tally.examples = [*tally.examples, *page["purged"]][:_EXAMPLE_IDS_MAX]
                tally.finished_before, cursor = page["finished_before"], page["next_cursor"]
                is_last = not cursor
                progress.update(f"{tally.purged} {'found' if tally.is_dry_run else 'purged'}")


def _report(args: argparse.Namespace, tally: _Tally, output: Output) -> Exit:
    output.result(
        tally.describe(), json={"purged": tally.purged, "kept": tally.kept, "dry_run": tally.is_dry_run}
    )
    output.flush()
    if tally.kept:
        reason = "have a call in flight or an unfinished parent, or could not be removed"
        complain(_COMMAND, f"{tally.kept} more match, but {reason}: try again later")
    missing = max(len({*args.gids}) - tally.purged - tally.kept, 0)
    if missing:
        complain(_COMMAND, f"{missing} of the ids are unknown, unfinished or already removed")
    return Exit.REFUSED if (tally.kept or missing) and not args.dry_run else Exit.OK
