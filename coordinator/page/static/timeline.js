// The life of a transaction as a chart: a lane for each step, and a bar for each attempt and each wait.

import { $, fill, make } from "./dom.js";
import { isOver, stepName } from "./explain.js";
import { clock, duration, now, whenAttempted } from "./time.js";

// The kinds of bars, each with its sign and its meaning. The kind is also the class of its colour.
const KINDS = {
  done: ["✓", "done"],
  refused: ["✕", "refused"],
  ongoing: ["…", "still at work"],
  failing: ["!", "timeout or error"],
  lost: ["?", "outcome unknown"],
  waiting: ["", "waiting"],
  omitted: ["⋯", "attempts that were not kept"],
  next: ["↻", "next attempt"],
};
// By the result of an attempt, or the state of a workflow's step.
const KIND_OF = {
  done: "done",
  refused: "refused",
  forbidden: "refused",
  ongoing: "ongoing",
  running: "ongoing",
  timeout: "failing",
  unreachable: "failing",
  "bad answer": "failing",
  failed: "failing",
};
const WAITS = ["sleep", "event", "message", "lock"];

const FLAG_PX = 120;

function bar(kind, start, end, what) {
  const length = duration(end - start);
  const text = kind === "waiting" ? length : KINDS[kind][0];
  return { kind, start, end: Math.max(end, start + 1), text, title: `${clock(start, true)}, ${length}: ${what}` };
}

/** It is placed a moment earlier, so that the label widens the gap before a call, and not the call's bar. */
const flag = (time, text) => ({ kind: "flag", start: time - 1, end: time - 1, text, title: `${clock(time)}: ${text}` });

function nextAttempt(time, mayWaitForProbe) {
  const start = Math.max(Date.parse(time), now);
  return { ...bar("next", start, start, ""), title: `next attempt ${whenAttempted(time, mayWaitForProbe)}` };
}

/** Return the attempts of one step with the backoffs between them. `followsGap` marks one after missing ones. */
function withBackoffs(attempts) {
  return attempts.flatMap((attempt, i) => {
    const from = attempts[i - 1]?.end;
    if (!(from < attempt.start)) return [attempt];
    return [attempt.followsGap ? bar("omitted", from, attempt.start, KINDS.omitted[1]) : bar("waiting", from, attempt.start, "backoff"), attempt];
  });
}

/** Return the lanes of a saga or another transaction whose calls the coordinator makes, as [name, bars]. */
function lanesOfCalls(transaction) {
  const { timeline, calls, explanation, created, waits_for: participant } = transaction;
  const entries = Map.groupBy(timeline.filter((entry) => entry.branch), stepName);
  const callsByName = new Map(calls.map((call) => [stepName(call), call]));
  const lastEnd = Math.max(Date.parse(created), ...timeline.map((entry) => Date.parse(entry.started) + entry.duration_ms));
  return [...new Set([...explanation.steps.map(({ name }) => name), ...entries.keys()])].map((name) => {
    const [made, call] = [entries.get(name) ?? [], callsByName.get(name)];
    // A long timeline has lost its middle, which is where the numbers jump most.
    const jumps = made.map((entry, i) => (i ? entry.number - made[i - 1].number : 0));
    const gap = call?.attempts - call?.running > made.length ? jumps.indexOf(Math.max(...jumps, 2)) : -1;
    const attempts = made.map(({ started, duration_ms: ms, result }, i) => {
      const start = Date.parse(started);
      return { ...bar(KIND_OF[result] ?? "lost", start, start + ms, result), followsGap: i === gap };
    });
    if (call?.next_attempt) attempts.push(nextAttempt(call.next_attempt, participant?.failing_since));
    if (call?.running && !isOver(transaction)) attempts.push({ ...bar("ongoing", Math.max(now, lastEnd), 0, ""), title: "in flight" });
    const isQueued = participant && !made.length && explanation.steps.some((step) => step.name === name && step.can_repair);
    return [name, isQueued ? [bar("waiting", lastEnd, now, `waits for ${participant.address}`)] : withBackoffs(attempts)];
  });
}

function lanesOfWorkflow({ steps, waits }, finished) {
  const last = finished ? Date.parse(finished) : now;
  return steps.map((step) => {
    const { id, op, type, name, state, started, last_started: lastStarted, ended, failures } = step;
    const label = `${id} ${op === "compensate" ? "undo: " : ""}${name || type}`;
    const end = ended ? Date.parse(ended) : last;
    if (WAITS.includes(type)) return [label, started && (ended || state === "waiting") ? [bar("waiting", Date.parse(started), end, `${type}, ${state}`)] : []];
    const attempts = failures.filter((each) => each.started).map(({ number, started, ended, error }, i) => ({
      ...bar("failing", Date.parse(started), Date.parse(ended ?? started), error),
      followsGap: i > 0 && number > failures[i - 1].number + 1,
    }));
    const retry = waits.find((wait) => wait.type === "retry" && wait.step === id && wait.op === op);
    const start = Date.parse(lastStarted ?? started);
    if (retry?.until) attempts.push(nextAttempt(retry.until, retry.may_wait_for_probe));
    else if (KIND_OF[state] && start > (attempts.at(-1)?.start ?? 0)) attempts.push(bar(KIND_OF[state], start, end, step.by_hand ? "done by hand" : state));
    return [label, withBackoffs(attempts)];
  });
}

/** Return the flags for the actions of operators, and for each node or worker that has taken over. */
function flags({ timeline }) {
  let node = null;
  return timeline.flatMap((entry) => {
    const time = Date.parse(entry.started);
    if (!entry.branch) return [flag(time, `operator: ${entry.op}`)];
    const previous = node;
    node = entry.node || node;
    return previous && previous !== node ? [flag(time, `${node} took over`)] : [];
  });
}

/** Map each time to a position in pixels. Both milliseconds and hours must be visible, so the width of an
 * interval is logarithmic in its length. */
function makeScale(marks) {
  const flagged = new Set(marks.filter((mark) => mark.kind === "flag").map((mark) => mark.start));
  const times = [...new Set(marks.flatMap((mark) => [mark.start, mark.end]))].sort((a, b) => a - b);
  const positions = new Map();
  let position = 0;
  times.forEach((time, i) => {
    positions.set(time, position);
    const length = (times[i + 1] ?? time) - time;
    position += Math.max(20 + 12 * Math.log10(1 + length), flagged.has(time) ? FLAG_PX : 0);
  });
  return { positions, width: position };
}

/** `story` is that of a workflow, or null. */
export function showLanes(transaction, story) {
  const halts = (story?.failures ?? []).filter(({ ended }) => ended).map(({ ended, error }) => flag(Date.parse(ended), `halted: ${error}`));
  const events = [...flags(transaction), ...halts];
  const lanes = [...(story ? lanesOfWorkflow(story, transaction.finished) : lanesOfCalls(transaction)), ...(events.length ? [["", events]] : [])];
  const marks = lanes.flatMap(([, bars]) => bars);
  const { positions, width } = makeScale(marks);
  const percent = (pixels) => `${(100 * pixels) / width}%`;
  function draw({ kind, start, end, text, title }) {
    const element = make("span", { class: `bar ${kind}`, title }, text);
    element.style.left = percent(positions.get(start));
    if (end > start) element.style.width = `calc(${percent(positions.get(end) - positions.get(start))} - 2px)`;
    return element;
  }
  const rows = lanes.map(([name, bars]) => {
    const track = make("span", { class: "track" }, ...bars.map(draw));
    track.style.width = `${width}px`;
    return make("div", { class: "lane" }, make("span", { class: "name", title: name }, name), track);
  });
  $("timeline-section").hidden = !marks.length;
  fill("lanes", ...rows);
  showLegend(new Set(marks.map((mark) => mark.kind)));
}

function showLegend(kinds) {
  const entries = Object.entries(KINDS).filter(([kind]) => kinds.has(kind));
  const items = entries.map(([kind, [sign, meaning]]) => make("span", {}, make("span", { class: `bar ${kind}` }, sign), ` ${meaning}`));
  fill("legend", ...items, "Short times are drawn larger than to scale.");
}
