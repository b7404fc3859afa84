"""tx send, done, rerun, release and accept: interventions whose effect depends on each workflow's journal.

The command therefore requests a dry run for each workflow before it lists them and asks for confirmation.
"""

import argparse
from collections.abc import Iterator, Sequence
from contextlib import closing
from typing import Final

from quorumlog_cli.commands.tx.interventions import Intervention, InterventionRun, run_concurrently
from quorumlog_cli.console.exits import Exit, UsageError
from quorumlog_cli.console.format import short
from quorumlog_cli.console.output import Output
from quorumlog_cli.console.progress import Progress
from quorumlog_cli.tx.client import CoordinatorClient, Json, RequestError

_PARAMETERS: Final = ("event", "message", "message_id", "step", "reason")


def _effect(workflow: Json) -> str:
    return " ".join(workflow["effects"])


def _warning(workflow: Json) -> Iterator[str]:
    yield f"Workflow {short(workflow['gid'])}:"
    yield from (f"  {sentence}" for sentence in workflow["effects"])


def _reject_if_restored(workflow: Json) -> Json:
    """Reject a workflow that is held after a restore. Accepting it could repeat its work, so a filter
    that is meant for workflows halted by a code change must not select it by accident."""
    if not workflow["is_held"] or "refusal" in workflow:
        return workflow
    return {**workflow, "refusal": "it could repeat or undo work from before a restore. Accept it by its id"}


_ACTIONS: Final = {
    each.name: each
    for each in (
        Intervention("send", ("submitted",), _effect, _warning, "sent", prompts=False),
        Intervention("done", ("submitted", "aborting"), _effect, _warning, "being completed", prompts=False),
        Intervention("rerun", ("submitted",), _effect, _warning, "going back to the step"),
        Intervention("release", ("submitted", "aborting"), _effect, _warning, "released"),
        Intervention("accept", ("submitted", "aborting"), _effect, _warning, "accepted"),
    )
}


class WorkflowInterventionRun(InterventionRun):
    """One invocation of send, done, rerun, release or accept."""

    def __init__(self, args: argparse.Namespace, client: CoordinatorClient, output: Output) -> None:
        super().__init__(args, client, output, _ACTIONS[args.command.removeprefix("tx ")])
        self._parameters = {name: value for name in _PARAMETERS if (value := getattr(args, name, ""))}
        self._value: str | None = getattr(args, "value", None)
        if args.type not in (None, "workflow"):
            raise UsageError("filters select only workflows here")

    def _request(self, gid: str, **extra: str) -> Json:
        if stage := self._stages.get(gid):
            extra["if_stage"] = stage
        return self._client.act(gid, self._intervention.name, self._parameters | extra, self._value)

    def _search(self, query: dict[str, str]) -> list[Json]:
        workflows = self._add_effects(super()._search(query | {"type": "workflow"}))
        return [*map(_reject_if_restored, workflows)] if self._intervention.name == "accept" else workflows

    def _fetch_by_id(self, gids: Sequence[str]) -> list[Json]:
        return self._add_effects(super()._fetch_by_id(gids))

    def _add_effects(self, workflows: list[Json]) -> list[Json]:
        """Add each workflow's effects, or the coordinator's reason to reject it. Raises RequestError."""
        existing = {workflow["gid"]: dict(workflow) for workflow in workflows if workflow["status"]}
        dry_runs = run_concurrently(lambda gid: self._request(gid, dry_run="true"), [*existing])
        with Progress() as progress, closing(dry_runs):
            for number, (gid, response) in enumerate(dry_runs, 1):
                progress.update(f"{number} of {len(existing)} checked")
                if not isinstance(response, RequestError):
                    existing[gid]["effects"] = response["effects"]
                elif response.exit_status is Exit.REFUSED:
                    existing[gid]["refusal"] = self._strip_id(response, gid).removeprefix("refused: ")
                else:
                    raise RequestError(f"a dry run failed, so nothing was done: {response}", Exit.UNAVAILABLE)
        return [existing.get(workflow["gid"], workflow) for workflow in workflows]

    def _skip_reason(self, transaction: Json) -> str | None:
        return transaction.get("refusal") or super()._skip_reason(transaction)

    def _describe_plan(self, workflows: Sequence[Json]) -> Iterator[str]:
        return self._intervention.warning(workflows[0]) if len(workflows) == 1 else self._summarize(workflows)

    def _describe(self, transaction: Json) -> str:
        return self._intervention.result
