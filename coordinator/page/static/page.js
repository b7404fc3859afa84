// The web page of a node: a client of its /v1/ API. This module selects the view, and keeps it up to date.
//
// The URL fragment selects the view: #tx=ID one transaction, #view=NAME that view, anything else the overview
// with those filters. A view has the id of its element, and these functions:
//
//   title(parameters)       returns the title of the window
//   load(parameters)        fetches its data
//   show(data, parameters)  renders that
//   enter(parameters)       optional: runs after the first `show` for a fragment

import { showAlerts } from "./alerts.js";
import { askToken, get, NoAnswer, signOut } from "./api.js";
import { clusterView, showCluster } from "./cluster.js";
import { Declined } from "./dialog.js";
import { $, badge, fill, minor } from "./dom.js";
import { act, notify } from "./notice.js";
import { overview } from "./overview.js";
import { showParticipants } from "./participants.js";
import { onReload, repeating } from "./refresh.js";
import { now } from "./time.js";
import { transactionView } from "./transaction.js";
import { workersView } from "./workers.js";

const VIEWS = [overview, workersView, clusterView, transactionView];
const VIEW_REFRESH_MS = 3000;
const CLUSTER_REFRESH_MS = 1000; // an election takes about as long
const CLUSTER_ANSWER_MS_MAX = 5000; // a node that is frozen keeps its connections open
const NEEDS_TOKEN = "You need a token to see anything. Reload the page to enter one.";

const known = { cluster: null, status: null, silentSince: null, clusterError: "", statusError: "", viewError: "" };
let shownHash = null;
let overviewPlace = null; // where the reader has left the overview: its hash, and how far it was scrolled

function selected() {
  const parameters = new URLSearchParams(location.hash.slice(1));
  const named = VIEWS.find((view) => view !== transactionView && view.id === parameters.get("view"));
  return [parameters.has("tx") ? transactionView : (named ?? overview), parameters];
}

/** Show what is common to all views. */
function showFrame() {
  const [view, parameters] = selected();
  const errors = [...new Set([known.clusterError, known.statusError, known.viewError])].filter(Boolean);
  const alerts = showAlerts({ ...known, errors });
  const { attention, unfinished } = known.status ?? {};
  document.title = `${alerts ? "⚠ " : ""}${attention ? `(${attention}) ` : ""}${view.title(parameters)} · quorumlog`;
  document.body.classList.toggle("stale", Boolean(known.silentSince));
  const stuck = attention ? badge("bad", `${attention.toLocaleString()} need${attention === 1 ? "s" : ""} attention`) : "";
  if (known.status) fill("counts", minor(`${unfinished.toLocaleString()} unfinished`), stuck);
}

function messageOf(error) {
  return error instanceof Declined ? NEEDS_TOKEN : error.message;
}

const refreshCluster = repeating(CLUSTER_REFRESH_MS, {
  load: () => get("/v1/cluster", CLUSTER_ANSWER_MS_MAX),
  show(cluster) {
    Object.assign(known, { cluster, silentSince: null, clusterError: "" });
    showCluster(cluster);
    showFrame();
  },
  fail(error) {
    if (error instanceof NoAnswer) known.silentSince ??= now;
    else Object.assign(known, { silentSince: null, clusterError: messageOf(error) });
    showFrame();
  },
});

// No view waits for the status, which takes long for a token whose service has many unfinished transactions.
const refreshStatus = repeating(VIEW_REFRESH_MS, {
  load: () => get("/v1/status"),
  show(status) {
    Object.assign(known, { status, statusError: "" });
    showParticipants(status.participants);
    showFrame();
  },
  fail(error) {
    known.statusError = messageOf(error);
    showFrame();
  },
});

const refreshView = repeating(VIEW_REFRESH_MS, {
  load() {
    const [view, parameters] = selected();
    return Promise.all([location.hash, view, parameters, view.load(parameters)]);
  },
  show([hash, view, parameters, data]) {
    known.viewError = "";
    if (known.clusterError === NEEDS_TOKEN) refreshCluster();
    if (known.statusError === NEEDS_TOKEN) refreshStatus();
    if (view !== overview && !$(overview.id).hidden) overviewPlace = [shownHash, scrollY];
    view.show(data, parameters);
    if (hash !== shownHash) enter(view, parameters);
    shownHash = hash;
    showFrame();
  },
  fail(error) {
    known.viewError = messageOf(error);
    if (location.hash !== shownHash && (selected()[0] === transactionView || !(error instanceof NoAnswer))) {
      // The previous view would pass for the one that was asked for.
      for (const view of VIEWS) $(view.id).hidden = true;
      shownHash = null;
    }
    showFrame();
  },
});

function enter(view, parameters) {
  for (const each of VIEWS) $(each.id).hidden = each !== view;
  const tab = view === transactionView ? overview : view;
  for (const each of $("tabs").children) each.ariaCurrent = each.dataset.view === tab.id ? "page" : null;
  notify("");
  view.enter?.(parameters);
  if (view !== overview) return;
  if (overviewPlace?.[0] === location.hash) scrollTo(0, overviewPlace[1]);
  overviewPlace = null;
}

function refresh() {
  refreshCluster();
  refreshStatus();
  refreshView();
}

// Whatever is scrolled to, or gets the focus, stays below the header and its banners.
new ResizeObserver(([top]) => (document.documentElement.style.scrollPaddingTop = `${top.contentRect.height}px`)).observe(document.querySelector(".top"));
history.scrollRestoration = "manual"; // the browser would scroll before the view is there
document.addEventListener("visibilitychange", () => document.hidden || refresh());
addEventListener("hashchange", refresh);
$("sign-out").onclick = signOut;
$("change-token").onclick = () =>
  act(async () => {
    await askToken("Enter a token with the role read to look, or operate to act.");
    return [""];
  });
onReload(() => {
  refreshCluster(); // which a cancelled login has stopped
  refreshStatus();
  return refreshView();
});
refresh();
