// What several sections of the page show in the same way.

import { $, counted, fill, make } from "./dom.js";
import { onLanguage, t, word } from "./language.js";

const TERM_COLOURS = 6;

export const termClass = (term) => (term ? `term-${term % TERM_COLOURS}` : "");

/** The role of a node that does not run is out of date. */
export const roleOf = ({ process, role }) => (process === "running" ? role.replace(/^pre.?candidate$/, "pre-vote") : process);

export const command = (line) => make("code", { class: "command" }, line);

export function fillNodeChoice(id, { nodes }) {
  fill(id, ...nodes.map(({ name }) => make("option", { value: name }, name)));
}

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
