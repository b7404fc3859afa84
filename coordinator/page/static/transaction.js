// The view of one transaction.

import { showActions } from "./actions.js";
import { get, pathOf } from "./api.js";
import { $, code, fillFacts, fillTable, joined, link, say, urgent } from "./dom.js";
import * as explain from "./explain.js";
import { describeWaits, loadStory, showPayloads, showStory } from "./story.js";
import { ago, clock, duration } from "./time.js";
import { showLanes } from "./timeline.js";

export const transactionView = {
  id: "transaction",
  title: (parameters) => parameters.get("tx"),
  async load(parameters) {
    const gid = parameters.get("tx");
    const transaction = await get(pathOf(gid));
    return [transaction, transaction.type === "workflow" ? await loadStory(gid, parameters) : null];
  },
  show([transaction, story], parameters) {
    say("gid", transaction.gid);
    showSummary(transaction, story);
    showActions(transaction, story);
    for (const part of document.querySelectorAll(".of-calls")) part.hidden = Boolean(story);
    for (const part of document.querySelectorAll(".of-story")) part.hidden = !story;
    if (story) showStory(story, parameters);
    else showCalls(transaction);
    showLanes(transaction, story);
    showInterventions(transaction);
  },
  enter() {
    $("lanes").scrollLeft = $("lanes").scrollWidth;
    $("lanes").scrollTop = $("lanes").scrollHeight;
    $("gid").focus();
  },
};

/** Show what a sentence has in backticks as code. */
const withCode = (text) => text.split(/`([^`]+)`/).map((part, i) => (i % 2 ? code(part) : part));

function showSummary(transaction, story) {
  const { attention, rollback_reason: reason, type, created, finished, tags, runs_in: runsIn, explanation } = transaction;
  const { locks = [], blocked_by: ahead = [], blocks = [] } = runsIn ?? {};
  const holdUp = transaction.is_blocked ? "" : explain.holdUp(transaction);
  const waits = story && describeWaits(story);
  const tagLinks = tags.filter((tag) => tag !== story?.function).map((tag) => link({ tag }, tag));
  const isOver = explain.isOver(transaction);
  fillFacts("summary", [
    ["Status", [explain.statusBadge(explanation.status), ` ${explanation.progress}`]],
    ...explanation.warnings.map((warning) => ["By hand", urgent(warning)]),
    ["Attention", attention && urgent(...withCode(explain.attentionReason(transaction)))],
    ["Failure", !attention && explanation.failure && urgent(explanation.failure)],
    ["Committed", explanation.committed && (transaction.may_be_committed ? urgent(explanation.committed) : explanation.committed)],
    ["Waits for", waits || holdUp.replace("waits for ", "")],
    [ahead.length ? "Wants lock" : "Holds lock", locks.join(", ")],
    ["Blocks", blocks.length && joined(blocks.map((tx) => link({ tx }, tx)))],
    [runsIn?.process ? "Now" : "Next", !isOver && withCode(explain.nextEvent(transaction))],
    ["Who acts", !isOver && explanation.who_acts],
    ["What to do", explanation.what_to_do && withCode(explanation.what_to_do)],
    ["Rollback", !isOver && transaction.status !== "aborting" && explanation.no_rollback],
    ["Reason", reason],
    ["Type", !story && type],
    ["Begun", `${clock(created)}, ${ago(created)}`],
    ["Ended", finished && `${clock(finished)}, ${ago(finished)}`],
    ["Tags", tagLinks.length && joined(tagLinks)],
    ["Trace", transaction.trace_id],
  ]);
}

/** An entry of the timeline without a step is the action of an operator. */
function showInterventions({ timeline }) {
  const rows = timeline.filter((entry) => !entry.branch).map(({ started, op, detail }) => [clock(started), op, detail]);
  $("interventions-section").hidden = !rows.length;
  fillTable("interventions", ["Time", "Action", "Who and why"], rows);
}

function showCalls(transaction) {
  showPayloads(transaction);
  const stepCells = ({ name, state, attempts, url }) => [name, state, `${attempts}`, url];
  fillTable("steps", ["Step", "State", "Attempts", "URL"], transaction.explanation.steps.map(stepCells));
  const attempts = transaction.timeline.filter((entry) => entry.branch).map(attemptCells);
  fillTable("attempts", ["Time", "Step", "Result", "Took", "Node", "Detail"], attempts, "No call has ended yet.");
}

function attemptCells(entry) {
  const time = clock(entry.started, true);
  const detail = entry.detail || (entry.status_code ? `HTTP ${entry.status_code}` : "");
  return [time, explain.stepName(entry), entry.result, duration(entry.duration_ms), entry.node, detail];
}
