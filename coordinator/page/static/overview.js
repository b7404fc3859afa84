// The first view: what needs attention, a search of all transactions, the participants and the schedules.

import { get, search } from "./api.js";
import { actOnAll } from "./bulk.js";
import { CAUSES_SHOWN, showCauses } from "./causes.js";
import { $, code, fill, make, say } from "./dom.js";
import { isOver } from "./explain.js";
import { filterOf, showFilters, submitFilters } from "./filters.js";
import { clearTicks, showListing } from "./listing.js";
import { act } from "./notice.js";
import { reload } from "./refresh.js";
import { showSchedules } from "./schedules.js";

const PAGE = 25;
const PAGE_MAX = 1000; // the limit of the API

let limit = PAGE;
let tickedFilter = ""; // ticks last while the search is the same

export const overview = {
  id: "overview",
  title: () => "Transactions",
  load: (parameters) =>
    Promise.all([get(`/v1/causes?limit=${CAUSES_SHOWN}`), search(filterOf(parameters), limit), get("/v1/schedules"), get("/v1/functions")]),
  show([causes, found, schedules, { functions }], parameters) {
    showCauses(causes, functions);
    fill("function-names", ...[...new Set(functions.map((load) => load.function))].map((value) => make("option", { value })));
    const filter = filterOf(parameters);
    const isHeld = causes.causes.some(({ cause, kind }) => kind === "hold" && cause === filter.get("cause"));
    say("found-title", filter.size ? "Matching transactions" : "All transactions");
    showListing(found.transactions, filter.size ? noMatch(filter) : introduction());
    $("more").hidden = !found.next_cursor || limit >= PAGE_MAX;
    // Nobody means all transactions.
    $("act-on-all").hidden = !filter.size || isHeld || (found.transactions.every(isOver) && !found.next_cursor);
    showSchedules(schedules);
  },
  enter(parameters) {
    showFilters(parameters);
    if (`${filterOf(parameters)}` !== tickedFilter) clearTicks();
    tickedFilter = `${filterOf(parameters)}`;
    if (filterOf(parameters).size) $("found-title").scrollIntoView();
  },
};

function noMatch(filter) {
  const hasText = ["id_prefix", "tag", "service", "function"].some((name) => filter.has(name));
  return `No transaction matches.${hasText ? " Tags and names must match exactly, and an id from its beginning." : ""}`;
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

$("filters").addEventListener("submit", (event) => {
  event.preventDefault();
  limit = PAGE;
  submitFilters();
});
// The operator means what the form shows, even if it has not been submitted.
$("act-on-all").onclick = () =>
  act(() => {
    const filter = filterOf(submitFilters());
    if (!filter.size) throw new Error("Choose a filter first");
    return actOnAll(filter);
  });
$("more").addEventListener("click", () => {
  limit = Math.min(2 * limit, PAGE_MAX);
  reload();
});
