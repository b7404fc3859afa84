// The table of transactions, and the rows that the operator has ticked.

import { actOn, targetOf } from "./bulk.js";
import { $, counted, fillTable, link, make, minor, say, urgent } from "./dom.js";
import { attentionReason, commitWarning, holdUp, isOver, nextEvent, statusBadges } from "./explain.js";
import { act } from "./notice.js";
import { ago, clock } from "./time.js";

const ticked = new Map(); // by id, as each was when it was ticked
let unfinished = [];

/** `otherwise` stands in place of an empty table. */
export function showListing(transactions, otherwise) {
  unfinished = transactions.filter((each) => !isOver(each));
  for (const { gid } of transactions.filter(isOver)) ticked.delete(gid);
  const all = unfinished.length ? make("input", { type: "checkbox", id: "tick-all", "aria-label": "Tick all unfinished ones" }) : "";
  fillTable("found", [all, "Id", "Status", "Type or function", "Begun", "Details"], transactions.map(cells), otherwise);
  showTicks();
}

export function clearTicks() {
  ticked.clear();
  showTicks();
}

function showTicks() {
  for (const box of $("found").querySelectorAll("tbody input")) box.checked = ticked.has(box.value);
  if ($("tick-all")) $("tick-all").checked = unfinished.every(({ gid }) => ticked.has(gid));
  $("act-on-ticked").hidden = !ticked.size;
  say("act-on-ticked", `Act on ${ticked.size.toLocaleString()} ticked`);
}

function cells(transaction) {
  const { gid, type, created, tags } = transaction;
  return [
    isOver(transaction) ? "" : make("input", { type: "checkbox", value: gid, "aria-label": `Tick ${gid}` }),
    link({ tx: gid }, gid),
    statusBadges(transaction),
    (type === "workflow" && tags[0]) || type, // a workflow's first tag is its function
    created ? make("span", { class: "minor", title: clock(created) }, ago(created)) : "",
    details(transaction),
  ];
}

/** The list of causes has the alarm, so the reason for attention is plain text here. */
function details(transaction) {
  const { finished, attention, waits_for: participant, rollback_reason: reason, explanation } = transaction;
  if (isOver(transaction)) {
    const warning = commitWarning(transaction);
    return minor(warning && urgent(`${warning}; `), `ended ${ago(finished)}`, reason && `: ${reason}`);
  }
  if (attention) {
    const text = transaction.is_blocked ? `waits for ${participant.address}` : attentionReason(transaction);
    return make("div", { class: "minor brief", title: attention }, text);
  }
  const parts = [explanation.failure, holdUp(transaction) || nextEvent(transaction), reason && `the reason of the rollback: ${reason}`];
  return minor(parts.filter(Boolean).join("; "));
}

$("found").addEventListener("change", ({ target: box }) => {
  for (const each of unfinished.filter(({ gid }) => box.id === "tick-all" || gid === box.value)) {
    if (box.checked) ticked.set(each.gid, targetOf(each));
    else ticked.delete(each.gid);
  }
  showTicks();
});
$("act-on-ticked").onclick = () =>
  act(async () => {
    const report = await actOn([...ticked.values()], `For ${counted(ticked.size, "ticked transaction")}.`, (gid) => ticked.delete(gid));
    showTicks();
    return report;
  });
