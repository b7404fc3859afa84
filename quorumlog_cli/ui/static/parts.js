// What several sections of the page show in the same way.

import { fill, make } from "./dom.js";

const TERM_COLOURS = 6;

export const termClass = (term) => (term ? `term-${term % TERM_COLOURS}` : "");

/** The role of a node that does not run is out of date. */
export const roleOf = ({ process, role }) => (process === "running" ? role.replace(/^pre.?candidate$/, "pre-vote") : process);

export const command = (line) => make("code", { class: "command" }, line);

export function fillNodeChoice(id, { nodes }) {
  fill(id, ...nodes.map(({ name }) => make("option", { value: name }, name)));
}

export const policyState = (policy) => (policy ? policy.state : "off");
