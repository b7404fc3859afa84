// What several sections of the page show in the same way.

import { $, counted, fill, make } from "./dom.js";
import { onLanguage, t, word } from "./language.js";
import { recall, remember } from "./memory.js";

const TERM_COLOURS = 6;

export const termClass = (term) => (term ? `term-${term % TERM_COLOURS}` : "");

/** The role of a node that does not run is out of date. */
export const roleOf = ({ process, role }) => (process === "running" ? role.replace(/^pre.?candidate$/, "pre-vote") : process);

export const command = (line) => make("code", { class: "command" }, line);

/** The choice begins with the node `initial`, and survives a reload. */
export function fillNodeChoice(id, { nodes }, initial) {
  const isFirst = !$(id).length;
  fill(id, ...nodes.map(({ name }) => make("option", { value: name }, name)));
  if (!isFirst) return;
  $(id).value = (nodes.find(({ name }) => name === recall(id)) ?? initial)?.name;
  addEventListener("pagehide", () => remember(id, $(id).value));
}

// A fault, put or get of the user's own, and not of a scenario, outdates what the page says about earlier ones.
const ownActions = new EventTarget();
export const beginOwnAction = () => ownActions.dispatchEvent(new Event("begin"));
export const onOwnAction = (listener) => ownActions.addEventListener("begin", listener);

export const policyState = (policy) => (policy ? policy.state : "off");

export const termText = (term) => t(`term ${term}`, `任期 ${term}`);
export const replicasText = (count) => t(counted(count, "replica"), `${count} 个副本`);
export const requirement = ({ replicas, rules }) => [replicas && replicasText(replicas), ...rules].filter(Boolean).join(", ");

export function onSubmit(id, action) {
  $(id).onsubmit = (event) => {
    event.preventDefault();
    action();
  };
}

/** Return a function that fills an element with what `draw` returns, and again when the language changes. */
export function statusArea(id) {
  let latest = () => [];
  onLanguage(() => fill(id, ...latest()));
  return (draw) => {
    latest = draw;
    fill(id, ...draw());
  };
}
