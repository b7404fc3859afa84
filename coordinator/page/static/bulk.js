// Actions on all unfinished transactions that match a filter.
//
// As in `quorumlog tx`, the page lists them, says what will happen to how many, and after a confirmation acts on
// exactly those, with one request each. So each has the action in its own timeline.

import { dryRun, get, submit } from "./api.js";
import { input, labelled, question, select } from "./dialog.js";
import { counted, make } from "./dom.js";
import { isOver } from "./explain.js";
import { notify, undisturbed } from "./notice.js";
import { completeForm, rerunForm, sendForm } from "./workflow-actions.js";

const TRANSACTIONS_MAX = 10_000; // more take longer than one should keep a tab open for
const CONCURRENT_REQUESTS = 4; // a browser has six connections to a host, and the alerts need one
const GROUPS_SHOWN = 5;
const UNFINISHED = ["prepared", "submitted", "aborting"];
const FINISHED = ["succeeded", "rolled back", "stopped", "succeed", "failed"];
const IDS_SHOWN = 10;
const REFUSALS = [400, 404, 409]; // these statuses concern one transaction, any other would hit the rest too

/** Return the form of an action that has neither fields nor a dry run. */
const plain = (name, title, effect) => () => ({ title, text: [make("p", {}, effect)], effect, request: () => ({ name }) });

const FORMS = {
  "Retry now": plain("retry", "Retry now", "What has failed is retried, without waiting for its backoff."),
  "Send an event or a message": sendForm,
  "Complete a failing step": completeForm,
  "Run again from a step": rerunForm,
  "Roll back": plain("rollback", "Roll back", "What was done is compensated."),
  "Force stop": plain("stop", "Force stop", "It is stopped for good, and nothing is compensated."),
};

/** Ask for an action, and apply it to what matches `filter`. Return what `act` needs. */
export async function actOnAll(filter) {
  const [form, reason] = await askAction(filter);
  const request = form.request();
  if (!form.effect && (filter.get("type") ?? "workflow") !== "workflow") throw new Error("Only workflows have this action");
  const found = await findUnfinished(form.effect ? filter : new URLSearchParams([...filter, ["type", "workflow"]]));
  if (!found.size) return ["No unfinished transaction matches, so nothing was done."];

  const plan = form.effect ? predict(found, request, form.effect) : await check([...found.keys()], request);
  const chosen = [...found.keys()].filter((gid) => !plan.get(gid).error);
  notify("");
  if (!chosen.length) throw new Error(`Nothing was done. ${summarize(plan).join(" ")}`);
  const text = [make("ul", {}, ...summarize(plan).map((line) => make("li", {}, line)))];
  await question({ title: `${form.title}: ${counted(chosen.length, "transaction")}?`, text, yes: `Apply to ${chosen.length}` });

  const results = await forEach(chosen, "Done", (gid) => submit(gid, request, { reason }));
  const errors = new Map([...results].filter(([, result]) => result.error));
  const done = `${form.title}: done for ${results.size - errors.size} of ${chosen.length}.`;
  const untried = results.size < chosen.length ? [`${chosen.length - results.size} were not tried.`] : [];
  const ack = [...results.values()].find((result) => result.ack)?.ack;
  if (errors.size) throw Object.assign(new Error([done, ...summarize(errors), ...untried].join(" ")), { ack });
  return [done, { ack }];
}

/** Return what an action without a dry run would do to each transaction, in the form of `forEach`. */
function predict(found, { name }, effect) {
  function resultOf(why) {
    return name === "rollback" && why ? { text: `not changed: ${why}.`, error: new Error(why) } : { text: effect };
  }
  return new Map([...found].map(([gid, why]) => [gid, resultOf(why)]));
}

/** Return the result of a dry run for each workflow. Throws an error that is not a refusal. */
async function check(gids, request) {
  const plan = await forEach(gids, "Checked", (gid) => dryRun(gid, request));
  const failed = [...plan.values()].find(({ error }) => error && !REFUSALS.includes(error.status));
  if (failed) throw failed.error;
  return plan;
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

/** Return the ids of the transactions, each with why it cannot be rolled back; "" if it can. */
async function findUnfinished(filter) {
  const found = new Map();
  const statuses = filter.has("status") ? [filter.get("status")] : UNFINISHED;
  for (const status of statuses.filter((each) => !FINISHED.includes(each))) {
    let cursor = "";
    do {
      const query = new URLSearchParams({ ...Object.fromEntries(filter), status, limit: 1000, cursor });
      const page = await get(`/v1/transactions?${query}`);
      for (const { gid, explanation } of page.transactions.filter((each) => !isOver(each))) found.set(gid, explanation.no_rollback);
      if (found.size > TRANSACTIONS_MAX) {
        throw new Error(`More than ${TRANSACTIONS_MAX.toLocaleString()} match: narrow the filter, or use quorumlog tx`);
      }
      notify(`Found ${found.size.toLocaleString()}…`);
      cursor = page.next_cursor;
    } while (cursor);
  }
  return found;
}

/** Send a request for each id, and return the results by id. After an error that is not a refusal, the rest are
 * left out. */
async function forEach(gids, verb, send) {
  const results = new Map();
  const queue = [...gids].reverse();
  async function work() {
    while (queue.length) {
      notify(`${verb} ${results.size.toLocaleString()} of ${gids.length.toLocaleString()}. Keep this page open.`);
      const gid = queue.pop();
      try {
        const { effects = [], ack } = await send(gid);
        results.set(gid, { text: effects.join(" "), ack });
      } catch (error) {
        const outcome = { no: "not changed", yes: "changed, with an error" }[error.applied] ?? "outcome unknown";
        const message = error.message.replace(`workflow ${gid}`, "it").replace(`transaction ${gid}`, "it");
        results.set(gid, { text: `${outcome}: ${message}.`, error });
        if (!REFUSALS.includes(error.status)) queue.length = 0;
      }
    }
  }
  await undisturbed(Promise.all(Array.from({ length: CONCURRENT_REQUESTS }, work)));
  return results;
}

/** Return a line for each of the most frequent results, with their first ids. */
function summarize(results) {
  const groups = [...Map.groupBy(results.keys(), (gid) => results.get(gid).text)].sort((a, b) => b[1].length - a[1].length);
  const lines = groups.slice(0, GROUPS_SHOWN).map(([text, gids]) => {
    const more = gids.length > IDS_SHOWN ? ` and ${(gids.length - IDS_SHOWN).toLocaleString()} more` : "";
    return `${gids.slice(0, IDS_SHOWN).join(", ")}${more}: ${text}`;
  });
  const others = groups.slice(GROUPS_SHOWN).reduce((sum, [, gids]) => sum + gids.length, 0);
  return others ? [...lines, `${others.toLocaleString()} more, with other results.`] : lines;
}
