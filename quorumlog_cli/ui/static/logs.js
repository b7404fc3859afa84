// The logs side by side: a column for each node, and a row for each index or folded range of indexes.

import { described } from "./descriptions.js";
import { $, counted, fill, make, minor, urgent } from "./dom.js";
import { t, word } from "./language.js";
import { roleOf, termClass, termText } from "./parts.js";

const FOLDS = {
  bookkeeping: (count) => t(counted(count, "internal entry", "internal entries"), `${count} 条内部记录`),
  load: (count) => t(`${counted(count, "entry", "entries")} of the load`, `${count} 条负载记录`),
};

export function showLogs({ nodes, rows }) {
  const heads = nodes.map((node) => make("th", { scope: "col" }, make("b", {}, node.name), ` ${word(roleOf(node))}`, beginning(node)));
  const body = rows.flatMap((row, i) => [i && rows[i - 1].last + 1 < row.first ? gap() : "", tableRow(row, nodes)]);
  $("logs").style.setProperty("--nodes", nodes.length);
  fill("logs", make("thead", {}, make("tr", {}, make("th", { scope: "col" }, t("index", "索引")), ...heads)), make("tbody", {}, ...body));
}

const beginning = ({ first_index: first }) => (first > 1 ? t(`, log begins at ${first}`, `，日志从 ${first} 开始`) : "");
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
  const why = state === "compacted" || state === "snapshot" ? "" : t(", not sampled", "，未采样");
  const folded = fold ? FOLDS[fold](count) : t(counted(count, "entry", "entries"), `${count} 个条目`) + why;
  const stage = state === "snapshot" ? t("in snapshot", "在快照中") : word(state);
  const progress = uncommitted && uncommitted < count ? `${uncommitted.toLocaleString()} ${t("not committed", "个未提交")}` : stage;
  return make(
    "div",
    { class: `entry ${state} ${termClass(term)} ${text ? "" : "folded"}` },
    make("span", { class: "text" }, text ? described(text) : folded),
    minor(term ? termText(term) + t(", ", "，") : "", progress),
    replaced ? urgent(t("replaced ", "覆盖了 "), make("del", {}, described(replaced.text)), t(` of term ${replaced.term}`, `（任期 ${replaced.term}）`)) : "",
  );
}
