// The first view: what needs attention, a search of all transactions, the participants and the schedules.

import { get, search } from "./api.js";
import { actOnAll } from "./bulk.js";
import { $, badge, code, counted, fill, fillList, link, make, minor, urgent } from "./dom.js";
import { attentionReason, commitWarning, holdUp, isOver, nextEvent, statusBadge } from "./explain.js";
import { act } from "./notice.js";
import { showParticipants } from "./participants.js";
import { reload } from "./refresh.js";
import { showSchedules } from "./schedules.js";
import { ago } from "./time.js";

const PAGE = 25;
const PAGE_MAX = 1000; // the limit of the API
const URGENT_MAX = 5; // keeps the search in sight

let limit = PAGE;

const filterFields = () => [...$("filters").elements].filter((field) => field.name);

/** Return the parameters of the view that are filters of the API. */
function filterOf(parameters) {
  const given = filterFields().filter(({ name }) => parameters.get(name));
  return new URLSearchParams(given.map(({ name }) => [name, parameters.get(name)]));
}

export const overview = {
  id: "overview",
  title: () => "Transactions",
  load: (parameters) =>
    Promise.all([
      search({ attention: true, order: "oldest" }, URGENT_MAX),
      search(filterOf(parameters), limit),
      get("/v1/schedules"),
      get("/v1/functions"),
    ]),
  show([stuck, found, schedules, { functions }], status, parameters) {
    const items = stuck.transactions.map(transactionItem);
    const others = status.attention - items.length;
    if (stuck.next_cursor) items.push(make("li", {}, link({ attention: true }, `and ${others.toLocaleString()} more`)));
    const unserved = functions.filter((load) => load.unserved).slice(0, URGENT_MAX).map(unservedItem);
    fillList("attention", [...unserved, ...items], "Nothing needs attention.");
    fill("function-names", ...[...new Set(functions.map((load) => load.function))].map((value) => make("option", { value })));
    const filter = filterOf(parameters);
    fillList("found", found.transactions.map(transactionItem), filter.size ? noMatch(filter) : introduction());
    $("more").hidden = !found.next_cursor || limit >= PAGE_MAX;
    $("act-on-all").hidden = !filter.size || !found.transactions.length; // nobody means all transactions
    $("act-on-all").onclick = () => act(() => actOnAll(filter));
    showSchedules(schedules);
    showParticipants(status.participants);
  },
  enter(parameters) {
    for (const field of filterFields()) field.value = parameters.get(field.name) ?? "";
    if (filterOf(parameters).size) $("found-title").scrollIntoView();
  },
};

function noMatch(filter) {
  const hasText = ["id", "tag", "service", "function"].some((name) => filter.has(name));
  return `No transaction matches.${hasText ? " Ids, tags and names must match exactly." : ""}`;
}

/** Return what a cluster without transactions shows. Its user may have come here to look for keys. */
function introduction() {
  return make(
    "span",
    {},
    "There are no transactions. This page shows the sagas, TCC and XA transactions, messages and workflows that your ",
    "services begin, but not the keys of the store. For a live view of a local cluster's nodes and their logs, run ",
    code("./cluster.sh ui"),
    " in a clone, or ",
    code("quorumlog cluster ui"),
    ".",
  );
}

function unservedItem({ service, function: name, running, waiting, queued, halted }) {
  const workflows = counted(running + waiting + queued + halted, "unfinished workflow");
  const text = urgent(`no live worker of ${service} defines this function, which has ${workflows}`);
  return make("li", {}, link({ view: "workers" }, name), badge("bad", "no worker"), make("span", {}, "function"), minor(), text);
}

function transactionItem(transaction) {
  const { gid, type, created, finished, attention, rollback_reason: reason, explanation } = transaction;
  const next = isOver(transaction) ? `ended ${ago(finished)}` : holdUp(transaction) || nextEvent(transaction);
  const warning = explanation.failure || commitWarning(transaction);
  const remark = minor(warning && urgent(`${warning}; `), reason ? `${next}${isOver(transaction) ? ":" : "; the reason of the rollback:"} ${reason}` : next);
  return make(
    "li",
    {},
    link({ tx: gid }, gid),
    statusBadge(explanation.status),
    make("span", {}, (type === "workflow" && transaction.tags[0]) || type), // a workflow's first tag is its function
    minor(`begun ${ago(created)}`),
    attention ? urgent(attentionReason(transaction)) : remark,
  );
}

$("filters").addEventListener("submit", (event) => {
  event.preventDefault();
  limit = PAGE;
  const given = [...new FormData(event.target)].map(([name, value]) => [name, name === "id" ? value.trim() : value]); // no id has blanks
  location.hash = new URLSearchParams(given.filter(([, value]) => value));
});
$("more").addEventListener("click", () => {
  limit = Math.min(2 * limit, PAGE_MAX);
  reload();
});
