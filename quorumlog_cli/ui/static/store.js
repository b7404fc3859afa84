// Put, get and the list of keys at one node, with the outcome in words.

import { $, badge, code, counted, fill, make, minor } from "./dom.js";
import { command, fillNodeChoice } from "./parts.js";
import { call } from "./server.js";

const RESULTS_MAX = 5;

// An outcome: its tone, and its meaning.
const OUTCOMES = {
  waiting: ["idle", ""],
  acknowledged: ["good", ""],
  degraded: ["warn", "Committed by a majority, but acknowledged without the replicas of the ack policy."],
  unmet: ["warn", "Committed by a majority, but not acknowledged: the ack policy was not met."],
  committed: ["warn", "The write took effect, although the answer is an error."],
  refused: ["bad", "The request had no effect."],
  unknown: ["warn", "The write may or may not take effect. The logs will tell."],
  current: ["good", "A majority has confirmed that nothing newer was committed."],
  local: ["busy", "This is the node's own copy. It asked no other node."],
  stale: ["warn", "This is the node's own copy, and it is out of date."],
  listed: ["busy", ""],
  error: ["bad", ""],
};

let results = [];

/** Return the answer. Its outcome is "error" if the node could not be asked. */
async function request(title, route, body) {
  const result = { title: `${title} at ${body.node}`, answer: { outcome: "waiting" } };
  results = [result, ...results].slice(0, RESULTS_MAX);
  showResults();
  result.answer = await call(route, body).catch((error) => ({ outcome: "error", error: error.message }));
  showResults();
  return result.answer;
}

/** With `isolates`, the node is cut off just before it gets the write. */
export const put = (node, key, value, isolates = false) => request(`put ${shortened(key)}`, "put", { node, key, value, isolates });

export function get(node, key, isSerializable) {
  const title = `${isSerializable ? "serializable" : "linearizable"} get ${shortened(key)}`;
  return request(title, "get", { node, key, is_serializable: isSerializable });
}

export const showStoreControls = (frame) => fillNodeChoice("store-node", frame);

const shortened = (text, length = 60) => (text.length > length ? `${text.slice(0, length)}…` : text);

function showResults() {
  fill("results", ...results.map(item));
}

function item({ title, answer }) {
  const [tone, meaning] = OUTCOMES[answer.outcome];
  return make(
    "li",
    {},
    badge(tone, answer.outcome),
    make("b", {}, ` ${title} `),
    meaning,
    ...details(answer).map((line) => make("div", {}, ...line)),
    answer.command ? command(shortened(answer.command, 400)) : "",
  );
}

function details({ found, newer, newer_at: newerAt, keys, count, trace, error }) {
  return [
    found !== undefined && version(found),
    newerAt && [`${newerAt} has: `, ...version(newer)],
    ...(keys ?? []).map((each) => [code(each.key), " = ", ...version(each)]),
    keys && [minor(`${keys.length} of ${counted(count, "key")}, from the node's own copy`)],
    trace && [replication(trace)],
    error && [minor(error)],
  ].filter(Boolean);
}

function version(found) {
  return found ? [code(found.value), minor(` revision ${found.revision}, ${counted(found.value_bytes, "byte")}`)] : ["no such key"];
}

/** The times are upper bounds, since they come from polling the leader. */
function replication({ index, term, stored_ms: stored, majority_ms: majority, policy_ms: policy }) {
  const nodes = Object.keys(stored).join(", ") || "no node so far";
  const marks = [majority === null ? "No majority was seen." : `Majority within ${majority} ms.`];
  if (policy !== null) marks.push(`Ack policy met within ${policy} ms.`);
  return `Entry ${index} of term ${term}, stored by ${nodes}. ${marks.join(" ")}`;
}

const chosen = () => [$("store-node").value, $("key").value];

$("put").onclick = () => put(...chosen(), $("value").value);
$("isolate-and-put").onclick = () => put(...chosen(), $("value").value, true);
$("get").onclick = () => get(...chosen(), false);
$("get-serializable").onclick = () => get(...chosen(), true);
$("list").onclick = () => {
  const [node, prefix] = chosen();
  request(`list ${shortened(prefix)}*`, "keys", { node, prefix });
};
