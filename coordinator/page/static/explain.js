// Says in words what state a transaction is in, what happens next, and what an operator can do.

import { badge, make } from "./dom.js";
import { baseOf, problem } from "./participants.js";
import { ago, clock, now, until } from "./time.js";

export const COMPENSATIONS = ["compensate", "cancel", "rollback"];
const DIFFERS = "nondeterminism: other data"; // how a reason begins that an operator may accept

// A status, or the state of a workflow: its sign, its tone, and its meaning.
const STATUSES = {
  prepared: ["…", "idle", "begun, and not decided yet"],
  submitted: ["→", "busy", "going forward"],
  aborting: ["←", "warn", "being rolled back"],
  succeeded: ["✓", "good", "everything was done"],
  "rolled back": ["↩", "warn", "nothing more will be done"],
  stopped: ["✕", "bad", "by an operator, and nothing was compensated"],
  failed: ["✕", "bad", "nothing more will be done"],
  running: ["→", "busy", "a worker runs it"],
  waiting: ["…", "idle", "suspended, without a worker"],
  queued: ["…", "warn", "could go on, but lacks a worker or a slot"],
  halted: ["!", "bad", "no worker resumes it"],
};

export const isOver = (transaction) => ["succeed", "failed"].includes(transaction.status);
export const stepName = ({ branch, op }) => `${branch}/${op}`;

/** The state of a workflow says more than its status, unless it is being rolled back. The status "failed" is shown
 * only where the API does not say whether an operator has stopped it. */
function shownStatus({ status, stopped, runs_in: runsIn }) {
  if (status === "succeed") return "succeeded";
  if (status === "failed" && stopped !== undefined) return stopped ? "stopped" : "rolled back";
  return status !== "aborting" && runsIn?.state ? runsIn.state : status;
}

export function statusBadge(transaction) {
  const status = shownStatus(transaction);
  const [sign, tone] = STATUSES[status];
  return badge(tone, make("span", { "aria-hidden": "true" }, sign), ` ${status}`);
}

export function statusMeaning(transaction) {
  return STATUSES[shownStatus(transaction)][2];
}

/** Return why a transaction needs attention. A worker reports its count of failures once, and goes on retrying. */
export function attentionReason({ attention, runs_in: runsIn }) {
  return runsIn ? attention.replace(/: (\d+ failures in a row), the last one:/, ": at least $1, such as") : attention;
}

/** Say for which participant a transaction waits, and why; "" if it waits for none. */
export function holdUp({ waits_for: participant }) {
  if (!participant) return "";
  const busy = `is busy, with ${participant.waiting} queued`;
  return `waits for ${participant.address}, which ${participant.failing_since ? problem(participant) : busy}`;
}

/** Say what an operator can do about a transaction that needs attention; "" if its reason says that. */
export function whatToDo({ attention, waits_for: participant, calls, runs_in: runsIn }, story) {
  if (attention?.startsWith(DIFFERS)) return "";
  if (runsIn?.waits_for === "operator") return "“Retry now” retries the step, and “Roll back” compensates the others.";
  if (runsIn?.waits_for === "lock") return "Roll back one of the workflows that wait for each other.";
  if (runsIn?.state === "halted") return `Deploy a fix to ${runsIn.service}, which resumes it. Or run it again from a step, or roll it back.`;
  if (runsIn && !runsIn.process) return "";
  const canComplete = story?.waits.some(({ type }) => type === "retry"); // old workers report no failed attempts
  if (runsIn) return `Repair the service ${runsIn.service}. Then retry${canComplete ? ", or complete the step by hand" : ""}.`;
  const failing = calls.filter((call) => call.failures).sort((a, b) => b.failures - a.failures);
  if (failing.some((call) => call.last_result === "forbidden")) {
    return `Start all nodes with a --participant-allow rule for ${baseOf(failing[0].url)}.`;
  }
  const url = participant?.failing_since ? participant.address : failing[0]?.url;
  return `Repair ${url ? baseOf(url) : "the participant"}. Once it works, “Retry now” skips the backoff.`;
}

/** Say what happens next. Works without `calls`, as in a list. */
export function nextEvent(transaction) {
  if (isOver(transaction)) return `ended ${ago(transaction.finished)}`;
  if (transaction.runs_in) {
    const { service, process, host, state, waits_for: need, blocked_by: ahead } = transaction.runs_in;
    if (need === "operator") return "waits for an operator";
    if (need === "turn") return "queued behind the concurrency or rate limit of its function";
    if (need === "lock") return `waits for a lock, behind ${ahead.join(", ")}`;
    if (need === "wait") return "suspended until its timer, event, message or child wakes it";
    if (state === "halted" && transaction.attention?.startsWith(DIFFERS)) {
      return "resumes when a fix is deployed, or after quorumlog tx accept";
    }
    if (state === "halted") return "resumes when a fix is deployed, or after a retry";
    if (!process) return `resumes when a worker of ${service} can run it`;
    return `runs in worker ${process} of ${service}${host ? ` on ${host}` : ""}`;
  }
  const open = (transaction.calls ?? []).filter((call) => call.status === "prepared");
  const running = open.filter((call) => call.running);
  if (running.length) return `waits for the answer of ${running.map(stepName).join(", ")}`;
  const waiting = open.filter((call) => call.next_attempt);
  const participant = transaction.waits_for;
  if (participant && !waiting.some((call) => Date.parse(call.next_attempt) > now)) {
    if (!participant.failing_since) return "continues when it leaves the queue";
    return `continues when the participant recovers; its circuit breaker allows a probe ${until(participant.paused_until)}`;
  }
  if (waiting.length) {
    const first = waiting.reduce((a, b) => (Date.parse(b.next_attempt) < Date.parse(a.next_attempt) ? b : a));
    return `${first.attempts ? "retries" : "calls"} ${stepName(first)} ${until(first.next_attempt)}`;
  }
  if (transaction.type === "workflow") {
    const again = transaction.next_attempt ? `, which is called back ${until(transaction.next_attempt)}` : "";
    return `runs in its service${again}`;
  }
  if (transaction.status === "prepared") {
    const limit = transaction.next_attempt ? `, until ${clock(transaction.next_attempt)}` : "";
    return `waits for its initiator to submit or abort${limit}`;
  }
  return `continues ${transaction.next_attempt ? until(transaction.next_attempt) : "now"}`;
}

/** Say what is known of one step. */
export function stepState(call, transaction) {
  if (call.status === "succeed") return "done";
  // It was refused, or abandoned for its fallback.
  if (call.status === "failed") return call.last_result === "refused" ? "refused" : `given up: ${call.last_result}`;
  if (call.running) return "called, no answer yet";
  if (!call.attempts) return isOver(transaction) ? "never called" : "not called yet";
  if (isOver(transaction)) return `given up: ${call.last_result}`;
  return call.failures ? `${call.last_result}, ${call.failures} in a row` : call.last_result;
}

/** Omit the calls that were not made and, as things stand, never will be, and the empty compensation of a
 * step that has none. */
export function relevantCalls(transaction) {
  const goesBack = ["aborting", "failed"].includes(transaction.status);
  const isWorkflow = transaction.type === "workflow"; // its steps run in a worker, and need no URL
  return transaction.calls
    .filter((call) => call.attempts || call.status !== "prepared" || COMPENSATIONS.includes(call.op) === goesBack)
    .filter((call) => call.url || isWorkflow || !COMPENSATIONS.includes(call.op));
}
