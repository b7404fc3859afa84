// The attempts of a transaction as a chart: a lane for each step, a bar for each attempt.

import { fill, make } from "./dom.js";
import { stepName } from "./explain.js";
import { clock, duration, now, until } from "./time.js";

// How an attempt ended: its sign, and the class of its colour.
const RESULTS = {
  done: ["✓", "done"],
  refused: ["✕", "refused"],
  ongoing: ["…", "ongoing"],
  timeout: ["!", "failing"],
  unreachable: ["!", "failing"],
  "bad answer": ["!", "failing"],
  forbidden: ["✕", "refused"],
  lost: ["?", "lost"],
};
const LEGEND = {
  done: ["✓", "done"],
  refused: ["✕", "refused"],
  ongoing: ["…", "participant still busy"],
  failing: ["!", "timeout or error"],
  lost: ["?", "outcome unknown: its node stopped"],
  next: ["↻", "next attempt"],
};

const FLAG_PX = 120;

/** Return the marks of the chart, each with its lane, time, style and text. */
function makeMarks(transaction) {
  const { timeline, calls } = transaction;
  const marks = [];
  // Placed a moment earlier, so that the label widens the gap before a call, and not the call's bar.
  const flag = (time, text) => {
    marks.push({ lane: "", start: time - 1, end: time - 1, kind: "flag", text, title: text });
  };
  let node = null;
  for (const entry of timeline) {
    const start = Date.parse(entry.started);
    if (!entry.branch) {
      flag(start, `operator: ${entry.op}`);
      continue;
    }
    if (node !== null && node !== entry.node) flag(start, `${entry.node} took over`);
    node = entry.node;
    const [text, kind] = RESULTS[entry.result] ?? RESULTS.lost;
    const end = start + Math.max(entry.duration_ms, 1);
    const title = `${clock(entry.started)}, ${duration(entry.duration_ms)}: ${entry.result}`;
    marks.push({ lane: stepName(entry), start, end, kind, text, title });
  }
  for (const call of calls.filter((each) => each.next_attempt)) {
    const start = Math.max(Date.parse(call.next_attempt), now);
    const title = `next attempt ${until(call.next_attempt)}`;
    marks.push({ lane: stepName(call), start, end: start + 1, kind: "next", text: "↻", title });
  }
  return marks;
}

/** Map each time to a position in pixels. Both milliseconds and hours must be visible, so the width of an
 * interval is logarithmic in its length. */
function makeScale(marks) {
  const flags = new Set(marks.filter((mark) => mark.kind === "flag").map((mark) => mark.start));
  const times = [...new Set(marks.flatMap((mark) => [mark.start, mark.end]))].sort((a, b) => a - b);
  const positions = new Map();
  let position = 0;
  times.forEach((time, i) => {
    positions.set(time, position);
    const length = (times[i + 1] ?? time) - time;
    position += Math.max(18 + 12 * Math.log10(1 + length), flags.has(time) ? FLAG_PX : 0);
  });
  return { positions, width: position };
}

export function showLanes(transaction) {
  const marks = makeMarks(transaction);
  const { positions, width } = makeScale(marks);
  const lanes = new Map(transaction.explanation.steps.map(({ name }) => [name, []]));
  for (const mark of marks) {
    const bar = make("span", { class: `bar ${mark.kind}`, title: mark.title }, mark.text);
    bar.style.left = `${positions.get(mark.start)}px`;
    if (mark.end > mark.start) bar.style.width = `${positions.get(mark.end) - positions.get(mark.start) - 2}px`;
    if (!lanes.has(mark.lane)) lanes.set(mark.lane, []);
    lanes.get(mark.lane).push(bar);
  }
  const rows = [...lanes].map(([name, bars]) => {
    const track = make("span", { class: "track" }, ...bars);
    track.style.minWidth = `${width}px`;
    return make("div", { class: "lane" }, make("span", { class: "name", title: name }, name), track);
  });
  fill("lanes", ...rows);
  showLegend(new Set(marks.map((mark) => mark.kind)));
}

function showLegend(kinds) {
  const entries = Object.entries(LEGEND).filter(([kind]) => kinds.has(kind));
  const items = entries.map(([kind, [sign, meaning]]) =>
    make("span", {}, make("span", { class: `bar ${kind}` }, sign), ` ${meaning}`),
  );
  fill("legend", ...items, items.length ? "Short times are drawn larger than to scale." : "");
}
