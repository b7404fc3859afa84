// The history of a workflow: its values, what it waits for, and its steps with their failed attempts.

import { get, pathOf } from "./api.js";
import { $, badge, code, counted, disclosure, fill, fillFacts, fillTable, joined, link, make, minor, urgent } from "./dom.js";
import { commitWarning, statusBadge } from "./explain.js";
import { clock, duration, until, whenAttempted } from "./time.js";

const STEPS_PAGE = 100;
const VALUE_CHARACTERS_MAX = 160; // a longer value is folded

const TONES = {
  running: "busy",
  retrying: "bad",
  waiting: "idle",
  done: "good",
  refused: "warn",
  failed: "bad",
  "timed out": "warn",
  cancelled: "idle",
};

/** The parameter `offset` selects a page of the steps; `step` selects one, with its whole result. */
export async function loadStory(gid, parameters) {
  const selection = ["offset", "step"].filter((name) => parameters.has(name)).map((name) => [name, parameters.get(name)]);
  const story = await get(`${pathOf(gid)}/story?${new URLSearchParams([["limit", STEPS_PAGE], ...selection])}`);
  return { ...story, isPartial: parameters.has("step") || story.steps.length < story.steps_total };
}

export function showStory(story, parameters) {
  const { gid, service, function: name, generation, parent, children, unreceived } = story;
  fillFacts("values", [
    ["Function", name && [link({ service: service ?? "", function: name }, name), service ? minor(` of ${service}`) : ""]],
    ["Continued", generation && `as new ${generation === 1 ? "once" : `${generation} times`}; the steps are those of its current run`],
    ["Values", story.values_hidden && minor("hidden by the service")],
    ["Arguments", story.arguments && value(`${gid} arguments`, withoutBrackets(story.arguments))],
    ["Progress", story.progress && value(`${gid} progress`, story.progress)],
    ["Result", story.result && value(`${gid} result`, story.result)],
    ["Parent", parent && relative(parent)],
    ["Children", children.length && shortened(children.map(relative), story.children_total)],
    ["Not received", unreceived.length && shortened(unreceived.map(delivery), story.unreceived_total)],
  ]);
  $("function-failures-section").hidden = !story.failures.length;
  fill("function-failures", ...failures(gid, story.failures, true));
  const rows = story.steps.map((step) => stepCells(gid, step));
  fillTable("story", ["Step", "Name", "State", "Begun", "Took", "Outcome"], rows);
  $("story-gaps").hidden = !hasGaps(story.steps);
  fill("story-pages", ...joined(pageLinks(story, parameters), " · "));
}

/** Show the payloads of a transaction that is not a workflow, in the place of a workflow's arguments. */
export function showPayloads({ gid, payloads, values_hidden: isHidden }) {
  const rest = () => minor("The whole payload, unmasked, is at ", code(`${pathOf(gid)}?payloads=true`));
  const facts = payloads.map(({ branch, value: text, truncated }) => [`Payload ${branch}`, [value(`${gid} ${branch}`, text + (truncated ? "…" : "")), truncated ? rest() : ""]]);
  fillFacts("values", [["Payloads", isHidden && minor("hidden by the service")], ...facts]);
}

/** Return a line for each thing that keeps the workflow from going on. */
export function describeWaits({ waits, service }) {
  const lines = waits.map(({ type, name, step, op, until: deadline, behind, may_wait_for_probe: mayWait }) => {
    const time = deadline ? `${clock(deadline)}, ${until(deadline)}` : "";
    const what = `${op === "compensate" ? "the compensation of " : ""}step ${step}, ${name}`;
    const words = {
      event: ["the event ", code(name), time ? `, until ${time}` : ", without a timeout"],
      message: ["a message ", code(name), time ? `, until ${time}` : ", without a timeout"],
      timer: [`the end of a sleep, at ${time}`],
      lock: ["the lock ", code(name), behind.length ? ", behind " : "", ...joined(behind.map((tx) => link({ tx }, tx)))],
      child: ["its child ", link({ tx: name }, name)],
      retry: [`the next attempt of ${what}`, time && ` (${whenAttempted(deadline, mayWait)})`],
      step: [what],
      slot: [`its turn under the concurrency or rate limit of ${name}`],
      worker: [link({ view: "workers" }, "a worker"), ` of ${service} that can run ${name}`],
      operator: ["an operator"],
    };
    return make("div", {}, ...(words[type] ?? [type]));
  });
  return lines.length ? lines : "";
}

/** A value is JSON text, and is shown as that: parsing would round large numbers. */
function value(key, text) {
  if (text.length <= VALUE_CHARACTERS_MAX) return code(text);
  return disclosure(key, false, [code(`${text.slice(0, VALUE_CHARACTERS_MAX / 2)}…`)], make("pre", {}, text));
}

/** The arguments are `[positional, keyword]`. If there are only positional ones, return them as in a call. */
function withoutBrackets(text) {
  return text.match(/^\[\[(.*)\], ?\{\}\]$/s)?.[1].replace(/^$/, "none") ?? text;
}

function relative(other) {
  const { gid, function: name, shown_status: status } = other;
  const facts = status ? [statusBadge(status), " ", urgent(commitWarning(other))] : [];
  return make("div", {}, link({ tx: gid }, gid), name ? minor(` ${name} `) : "", ...facts);
}

function delivery({ type, name, sent, value: text }) {
  return make("div", {}, `${type} `, code(name), sent ? minor(` sent at ${clock(sent)} `) : " ", text ? value(name, text) : "");
}

/** Show the first few lines, and fold the others. `total` also counts those that the API has left out. */
function shortened(lines, total) {
  const [first, rest] = [lines.slice(0, 5), lines.slice(5)];
  const omitted = total > lines.length ? minor(`${total - lines.length} are not listed`) : "";
  return rest.length ? [...first, disclosure("more", false, [`${total - first.length} more`], ...rest, omitted)] : first;
}

/** Whether a wait follows a number that no step has. */
function hasGaps(steps) {
  const numbers = new Set([0, ...steps.map(({ id }) => Number(id))]);
  return steps.some(({ id, type }) => ["event", "message"].includes(type) && Number(id) > 0 && !numbers.has(id - 1));
}

function stepLabel({ op, type, name }) {
  return op === "compensate" ? `undo: ${name}` : name || type;
}

function stepCells(gid, step) {
  const { id, op, type, name, state, started, ended } = step;
  return [
    minor(id),
    [step.child ? link({ tx: step.child }, step.child) : stepLabel(step), name && type !== "step" && op === "action" ? minor(` ${type}`) : ""],
    step.undone ? badge("idle", "undone") : badge(TONES[state], step.by_hand ? "done by hand" : state),
    started ? clock(started) : "",
    started && ended ? duration(Date.parse(ended) - Date.parse(started)) : "",
    outcome(gid, step),
  ];
}

function outcome(gid, step) {
  const { id, op, type, state, result, reason, failures_total: total } = step;
  const key = `${gid} ${id}/${op}`;
  const parts = [];
  if (type === "now" && /^\d{1,15}$/.test(result)) parts.push(code(new Date(Number(result)).toISOString()));
  else if (result && result !== "null") parts.push(value(key, result));
  if (step.truncated) parts.push(link({ tx: gid, step: `${id}/${op}` }, "Show the whole result"));
  if (reason) parts.push(make("div", {}, reason));
  if (state === "waiting" && step.until) parts.push(minor(`until ${clock(step.until)}`));
  if (total) {
    const isFailing = ["retrying", "failed"].includes(state);
    const summary = (isFailing ? urgent : minor)(counted(total, "failed attempt"));
    parts.push(disclosure(`${key} failures`, isFailing, [summary], ...failures(key, step.failures, isFailing)));
  }
  return parts;
}

/** Return the failed attempts, each with its traceback. Only the first and the last ones are stored. */
function failures(key, attempts, opensFirst) {
  return attempts.flatMap(({ number, started, worker, error, message, traceback }, i) => {
    const skipped = number - (attempts[i - 1]?.number ?? 0) - 1;
    const summary = [minor(`${number}. ${started ? clock(started) : ""} `), message ? `${error}: ${message}` : error];
    const details = [make("pre", {}, traceback ?? "There is no traceback."), worker ? minor(`in worker ${worker}`) : ""];
    const attempt = disclosure(`${key} ${number}`, opensFirst && i === 0, summary, ...details);
    return skipped > 0 ? [make("div", { class: "minor" }, `${counted(skipped, "attempt")} not kept`), attempt] : [attempt];
  });
}

function pageLinks({ gid: tx, steps, steps_offset: offset, steps_total: total }, parameters) {
  if (parameters.has("step")) return [link({ tx }, "All steps")];
  if (!total) return ["No step has been recorded yet."];
  if (steps.length === total) return [];
  if (!steps.length) return [`None of ${total.toLocaleString()}`, link({ tx }, "Last steps")];
  const end = offset + steps.length;
  return [
    `${offset + 1} to ${end} of ${total.toLocaleString()}`,
    offset > 0 && link({ tx, offset: Math.max(offset - STEPS_PAGE, 0) }, "Earlier"),
    end < total && link({ tx, offset: end }, "Later"),
  ].filter(Boolean);
}
