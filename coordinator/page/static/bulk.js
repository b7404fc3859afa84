// Actions on all unfinished transactions that match a filter.
//
// As in `quorumlog tx`, the page lists them, says what will happen to how many, and after a confirmation acts on
// exactly those, with one request each. So each has the action in its own timeline.

import { get, submit } from "./api.js";
import { input, labelled, question, select } from "./dialog.js";
import { counted, make } from "./dom.js";
import { notify } from "./notice.js";
import { completeForm, rerunForm, sendForm } from "./workflow-actions.js";

const TRANSACTIONS_MAX = 10_000; // more take longer than one should keep a tab open for
const CONCURRENT_REQUESTS = 4; // a browser has six connections to a host, and the alerts need one
const GROUPS_SHOWN = 5;
const UNFINISHED = ["prepared", "submitted", "aborting"];

/** Return the form of an action that has neither fields nor a dry run. */
const plain = (name, title, effect) => () => ({ title, text: [make("p", {}, effect)], effect, request: () => ({ name }) });

const FORMS = {
  "Retry now": plain("retry", "Retry now", "What has failed is retried, without waiting for its backoff."),
  "Send an event or a message": sendForm,
  "Complete a failing step": completeForm,
  "Run again from a step": rerunForm,
  "Roll back": plain("rollback", "Roll back", "What was done is compensated, and it ends as failed."),
  "Force stop": plain("stop", "Force stop", "It ends as failed, and nothing is compensated."),
};

/** Ask for an action, and apply it to what matches `filter`. Return what `act` needs. */
export async function actOnAll(filter) {
  const [form, reason] = await askAction(filter);
  const request = form.request();
  if (!form.effect && (filter.get("type") ?? "workflow") !== "workflow") throw new Error("Only workflows have this action");
  const found = await findUnfinished(form.effect ? filter : new URLSearchParams([...filter, ["type", "workflow"]]));
  if (!found.length) return ["No unfinished transaction matches, so nothing was done."];

  const plan = form.effect
    ? new Map(found.map((gid) => [gid, { text: form.effect }]))
    : await forEach(found, "Checked", (gid) => submit(gid, request, { dry_run: true }));
  if (plan.size < found.length) throw new Error("The check has failed, because the node is unavailable. Nothing was done");
  const chosen = found.filter((gid) => !plan.get(gid).isError);
  notify("");
  if (!chosen.length) throw new Error(`Nothing was done. ${summarize(plan).join(" ")}`);
  const text = [make("ul", {}, ...summarize(plan).map((line) => make("li", {}, line)))];
  await question({ title: `${form.title}: ${counted(chosen.length, "transaction")}?`, text, yes: `Apply to ${chosen.length}` });

  const results = await forEach(chosen, "Done", (gid) => submit(gid, request, { reason }));
  const errors = new Map([...results].filter(([, result]) => result.isError));
  const done = `${form.title}: done for ${results.size - errors.size} of ${chosen.length}.`;
  const untried = results.size < chosen.length ? [`${chosen.length - results.size} were not tried.`] : [];
  if (errors.size) throw new Error([done, ...summarize(errors), ...untried].join(" "));
  return [done, [...results.values()].find((result) => result.ack)];
}

async function askAction(filter) {
  const action = select("action", Object.keys(FORMS).map((name) => [name, name]));
  const fields = make("div", { class: "fields" });
  const reason = input("reason", { required: "" });
  let form;
  action.onchange = () => {
    form = FORMS[action.value]();
    fields.replaceChildren(...form.text);
  };
  action.onchange();
  const matching = [...filter].map((pair) => pair.join("=")).join(", ");
  const scope = make("p", {}, `For all unfinished transactions with ${matching}. You will see their number first.`);
  const text = [scope, labelled("Action", action), fields, labelled("Reason", reason)];
  await question({ title: "Act on all that match", text, yes: "Continue", isDangerous: false, focus: action });
  return [form, reason.value];
}

async function findUnfinished(filter) {
  const gids = new Set();
  for (const status of UNFINISHED.filter((each) => each === (filter.get("status") ?? each))) {
    let cursor = "";
    do {
      const query = new URLSearchParams({ ...Object.fromEntries(filter), status, limit: 1000, cursor });
      const page = await get(`/v1/transactions?${query}`);
      for (const { gid } of page.transactions) gids.add(gid);
      if (gids.size > TRANSACTIONS_MAX) {
        throw new Error(`More than ${TRANSACTIONS_MAX.toLocaleString()} match: narrow the filter, or use quorumlog tx`);
      }
      notify(`Found ${gids.size.toLocaleString()}…`);
      cursor = page.next_cursor;
    } while (cursor);
  }
  return [...gids];
}

/** Send a request for each id, and return the results by id. A refusal concerns one transaction. Any other
 * error would hit the rest too, so they are left out. */
async function forEach(gids, verb, send) {
  const results = new Map();
  const queue = [...gids].reverse();
  async function work() {
    while (queue.length) {
      const gid = queue.pop();
      try {
        const { effects = [], ack } = await send(gid);
        results.set(gid, { text: effects.join(" "), ack });
      } catch (error) {
        const outcome = { no: "not changed", yes: "changed, with an error" }[error.applied] ?? "outcome unknown";
        const message = error.message.replace(`workflow ${gid}`, "it").replace(`transaction ${gid}`, "it");
        results.set(gid, { text: `${outcome}: ${message}.`, isError: true });
        if (![400, 404, 409].includes(error.status)) queue.length = 0;
      }
      notify(`${verb} ${results.size.toLocaleString()} of ${gids.length.toLocaleString()}. Keep this page open.`);
    }
  }
  await Promise.all(Array.from({ length: CONCURRENT_REQUESTS }, work));
  return results;
}

/** Return a line for each of the most frequent results, with their number and an example. */
function summarize(results) {
  const groups = [...Map.groupBy(results.keys(), (gid) => results.get(gid).text)].sort((a, b) => b[1].length - a[1].length);
  const lines = groups.slice(0, GROUPS_SHOWN).map(([text, gids]) => {
    return `${gids.length > 1 ? `${gids.length.toLocaleString()}, such as ` : ""}${gids[0]}: ${text}`;
  });
  const others = groups.slice(GROUPS_SHOWN).reduce((sum, [, gids]) => sum + gids.length, 0);
  return others ? [...lines, `${others.toLocaleString()} have other results.`] : lines;
}
