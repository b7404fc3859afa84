// The view of one transaction.

import { showActions } from "./actions.js";
import { get, pathOf } from "./api.js";
import { $, fillFacts, fillTable, make, say, urgent } from "./dom.js";
import * as explain from "./explain.js";
import { ago, clock, duration } from "./time.js";
import { showLanes } from "./timeline.js";

export const transactionView = {
  id: "transaction",
  title: (parameters) => parameters.get("tx"),
  load: (parameters) => get(pathOf(parameters.get("tx"))),
  show(transaction) {
    say("gid", transaction.gid);
    showSummary(transaction);
    showActions(transaction);
    showCalls(transaction);
  },
  enter() {
    $("lanes").scrollLeft = $("lanes").scrollWidth;
    $("gid").focus();
  },
};

function showSummary(transaction) {
  const { attention, rollback_reason: reason, type, created, finished, tags } = transaction;
  const { locks = [], blocked_by: ahead = [], blocks = [] } = transaction.runs_in ?? {};
  const holdUp = attention.includes(transaction.waits_for?.address) ? "" : explain.holdUp(transaction);
  fillFacts("summary", [
    ["Status", make("span", {}, explain.statusBadge(transaction), ` ${explain.statusMeaning(transaction)}`)],
    ["Attention", attention && urgent(attention)],
    ["Waits for", holdUp.replace("waits for ", "")],
    [ahead.length ? "Wants lock" : "Holds lock", locks.join(", ")],
    ["Blocks", blocks.join(", ")],
    ["What to do", attention && explain.whatToDo(transaction)],
    ["Next", explain.isOver(transaction) ? "" : explain.nextEvent(transaction)],
    ["Reason", reason],
    ["Type", type],
    ["Begun", `${clock(created)}, ${ago(created)}`],
    ["Ended", finished && `${clock(finished)}, ${ago(finished)}`],
    ["Tags", tags.join("  ")],
  ]);
}

function showCalls(transaction) {
  showLanes(transaction);
  const stepCells = (call) => [explain.stepName(call), explain.stepState(call, transaction), `${call.attempts}`, call.url];
  fillTable("steps", ["Step", "State", "Attempts", "URL"], explain.relevantCalls(transaction).map(stepCells));
  fillTable("attempts", ["Time", "Step", "Result", "Took", "Node", "Detail"], transaction.timeline.map(attemptCells));
}

function attemptCells(entry) {
  const time = clock(entry.started, true);
  if (!entry.branch) return [time, "operator", entry.op, "", entry.node, entry.detail];
  const detail = entry.detail || (entry.status_code ? `HTTP ${entry.status_code}` : "");
  return [time, explain.stepName(entry), entry.result, duration(entry.duration_ms), entry.node, detail];
}
