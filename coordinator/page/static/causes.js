// The list of what needs attention: a line for each cause, however many transactions it holds up.

import { actOnAll } from "./bulk.js";
import { counted, fillList, link, make, minor, urgent } from "./dom.js";
import { attentionReason } from "./explain.js";
import { act } from "./notice.js";
import { duration, now } from "./time.js";

export const CAUSES_SHOWN = 8; // keeps the search in sight

export function showCauses({ causes, more, is_complete: isComplete }, functions) {
  const items = [...functions.filter((load) => load.unserved).slice(0, CAUSES_SHOWN).map(unservedItem), ...causes.map(causeItem)];
  if (more) items.push(make("li", {}, link({ attention: true }, "There are more causes. List all that need attention")));
  if (!isComplete) items.push(make("li", { class: "minor" }, "Still counting, so there may be more."));
  fillList("attention", items, "Nothing needs attention.");
}

function causeItem({ cause, kind, count, since, summary, example, reason, failing_step }) {
  const headline = link(count === 1 ? { tx: example } : { cause }, urgent(summary));
  const lasted = `, for ${duration(Math.max(now - Date.parse(since), 1000))}`;
  const why = attentionReason({ attention: reason, failing_step });
  const detail = make("div", { class: "minor brief", title: why }, count === 1 ? "" : "such as ", link({ tx: example }, example), `: ${why}`);
  const button = make("button", { type: "button", "data-cause": cause }, "Act on these");
  button.onclick = () => act(() => actOnAll(new URLSearchParams({ cause })));
  const action = kind === "hold" ? minor("decide one by one") : button;
  return make("li", {}, make("div", {}, headline, lasted, detail), count === 1 ? minor() : action);
}

function unservedItem({ service, function: name, running, waiting, queued, halted }) {
  const workflows = counted(running + waiting + queued + halted, "unfinished workflow");
  return make("li", {}, link({ view: "workers" }, urgent(`No live worker of ${service} defines the function ${name}, which has ${workflows}`)));
}
