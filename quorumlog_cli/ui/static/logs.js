// The logs side by side: a column for each node, and a row for each index or folded range of indexes.

import { $, counted, fill, make, minor, urgent } from "./dom.js";
import { roleOf, termClass } from "./parts.js";

const FOLDS = { bookkeeping: "book\u00adkeeping", load: "load" }; // with a soft hyphen, for narrow columns

export function showLogs({ nodes, rows }) {
  const heads = nodes.map((node) => make("th", { scope: "col" }, make("b", {}, node.name), ` ${roleOf(node)}`));
  const body = rows.flatMap((row, i) => [i && rows[i - 1].last + 1 < row.first ? gap() : "", tableRow(row, nodes)]);
  $("logs").style.setProperty("--nodes", nodes.length);
  fill("logs", make("thead", {}, make("tr", {}, make("th", { scope: "col" }, "index"), ...heads)), make("tbody", {}, ...body));
}

const gap = () => make("tr", {}, make("th", { scope: "row" }, "⋮"));

function tableRow({ first, last, cells }, nodes) {
  return make(
    "tr",
    { "data-index": first },
    make("th", { scope: "row" }, first === last ? first : `${first}–${last}`),
    ...cells.map((cell, i) => make("td", { "data-node": nodes[i].name }, cell ? entry(cell) : "")),
  );
}

function entry({ term, text, fold, state, count, uncommitted, replaced }) {
  const folded = term ? `${count.toLocaleString()} × ${FOLDS[fold]}` : `${counted(count, "entry", "entries")}, not sampled`;
  const progress = uncommitted && uncommitted < count ? `${uncommitted.toLocaleString()} not committed` : state;
  return make(
    "div",
    { class: `entry ${state} ${termClass(term)} ${text ? "" : "folded"}` },
    make("span", { class: "text" }, text || folded),
    minor(term ? `term ${term}, ` : "", progress),
    replaced ? urgent("replaced ", make("del", {}, replaced.text), ` of term ${replaced.term}`) : "",
  );
}
