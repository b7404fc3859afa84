// Presents the `explanation` of a transaction, in which the coordinator says what its status is, what happens
// next, and what to do.

import { badge, make } from "./dom.js";
import { problem } from "./participants.js";
import { until } from "./time.js";

// The sign and the tone of each status.
const STATUSES = {
  running: ["→", "busy"],
  "being rolled back": ["←", "warn"],
  "needs attention": ["!", "bad"],
  succeeded: ["✓", "good"],
  "rolled back": ["↩", "warn"],
  stopped: ["✕", "bad"],
};

export const isOver = (transaction) => ["succeed", "failed"].includes(transaction.status);
export const stepName = ({ branch, op }) => `${branch}/${op}`;

export function statusBadge(status) {
  const [sign, tone] = STATUSES[status];
  return badge(tone, make("span", { "aria-hidden": "true" }, sign), ` ${status}`);
}

/** A rollback that needs attention is still a rollback. */
export function statusBadges({ status, attention, explanation }) {
  return status === "aborting" && attention ? [statusBadge("being rolled back"), " ", statusBadge(explanation.status)] : [statusBadge(explanation.status)];
}

const OUTCOMES = {
  rollback: "being rolled back",
  stop: "stopped",
  send: "sent",
  done: "being completed",
  rerun: "going back to the step",
  release: "released",
  accept: "going on, with the difference accepted",
};

/** Say what has happened to a transaction, given the response to the action `name`. A worker or an executor may
 * have yet to carry the action out. */
export function outcomeOf(name, answer) {
  if (name === "retry" && answer.is_retried && isOver(answer)) return answer.explanation.status;
  if (name === "retry") return answer.is_retried ? "being retried" : "left alone: none of its calls is in backoff";
  const outcome = name === "rollback" && isOver(answer) ? answer.explanation.status : OUTCOMES[name];
  return answer.was_needless ? `left alone: it was ${outcome} already` : outcome;
}

/** Return the warning that goes with the status of a transaction that has ended without success; or "". */
export const commitWarning = ({ status, may_be_committed: mayBe }) => (status === "failed" && mayBe ? "some work may be committed" : "");

/** Return why a transaction needs attention. A worker reports its count of failures once, and goes on retrying. */
export function attentionReason({ attention, failing_step: step }) {
  if (!step) return attention;
  return `${step.call}, ${step.name}: at least ${step.failures} failures in a row, such as ${step.error}${step.message && `: ${step.message}`}`;
}

/** Say for which participant a transaction waits, and why; "" if it waits for none. */
export function holdUp({ waits_for: participant }) {
  if (!participant) return "";
  const busy = `is busy, with ${participant.waiting} queued`;
  return `waits for ${participant.address}, which ${participant.failing_since ? problem(participant) : busy}`;
}

export function nextEvent({ explanation: { next, next_time: time } }) {
  return time ? `${next} ${until(time)}` : next;
}
