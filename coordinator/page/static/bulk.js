// Actions on many transactions: the ticked ones, or all unfinished ones that match a filter.
//
// As in `quorumlog tx`, the page lists them, says what will happen to how many, and after a confirmation acts on
// exactly those, with one request each. So each has the action in its own timeline, and the coordinator refuses
// it for one that has left the stage in which it was listed.

import { dryRun, get, submit } from "./api.js";
import { input, labelled, question, select } from "./dialog.js";
import { counted, make } from "./dom.js";
import { isOver, outcomeOf } from "./explain.js";
import { notify, undisturbed } from "./notice.js";
import { acceptForm, completeForm, rerunForm, sendForm } from "./workflow-actions.js";

const TRANSACTIONS_MAX = 100_000; // more take longer than one should keep a tab open for
const CONCURRENT_REQUESTS = 4; // a browser has six connections to a host, and the alerts need one
const UNFINISHED = ["prepared", "submitted", "aborting"];
const FINISHED = ["succeeded", "rolled back", "stopped", "succeed", "failed"];
const IDS_SHOWN = 10;
const REFUSALS = [400, 404, 409]; // these statuses concern one transaction, any other would hit the rest too

/** Return the form of an action that has neither fields nor a dry run. */
const plain = (name, title, effect) => () => ({ title, text: [make("p", {}, effect)], effect, request: () => ({ name }) });

const always = () => "";
const ifWorkflow = ({ isInWorker }) => (isInWorker ? "" : "only workflows have this action");

// Each action with its form, and a function that says why it does not apply to a transaction.
const ACTIONS = {
  "Retry now": [plain("retry", "Retry now", "What has failed is retried, without waiting for its backoff"), always],
  "Send an event or a message": [sendForm, ifWorkflow],
  "Complete a failing step": [completeForm, ifWorkflow],
  "Run again from a step": [rerunForm, ifWorkflow],
  "Accept a difference": [acceptForm, ifWorkflow],
  "Roll back": [plain("rollback", "Roll back", "What was done is compensated"), ({ noRollback }) => noRollback],
  "Force stop": [plain("stop", "Force stop", "It is stopped for good, and nothing is compensated"), always],
};

const whyNot = (action, target) => (target.isHeld ? "it is held after a restore, so decide it on its own page" : ACTIONS[action][1](target));

/** Return what an action needs to know about a listed transaction. */
export function targetOf({ gid, stage, is_held: isHeld, runs_in: runsIn, explanation }) {
  return { gid, stage, isHeld, isInWorker: Boolean(runsIn), noRollback: explanation.no_rollback };
}

/** Ask for an action, and apply it to what matches `filter` now. Return what `act` needs. */
export async function actOnAll(filter) {
  const targets = await undisturbed(findUnfinished(filter));
  if (!targets.length) return ["No unfinished transaction matches, so nothing was done."];
  const matching = [...filter].map((pair) => pair.join("=")).join(", ");
  return actOn(targets, `For ${counted(targets.length, "unfinished transaction")} with ${matching}.`);
}

/** Ask for an action, and apply it to results of `targetOf`. Return what `act` needs. `onSettled` gets the id of each
 * for which another try makes no sense. */
export async function actOn(targets, scope, onSettled = () => {}) {
  notify("");
  const [action, form, reason] = await askAction(targets, scope);
  const request = form.request();
  const plan = new Map(targets.map((each) => [each.gid, whyNot(action, each) ? leftAlone(whyNot(action, each)) : { text: form.effect }]));
  const applicable = () => targets.filter(({ gid }) => !plan.get(gid).isTrouble);
  if (!form.effect) for (const [gid, result] of await check(applicable(), request)) plan.set(gid, result);
  const chosen = applicable();
  if (!chosen.length) return ["Nothing was done.", {}, "warn", listOf(plan)];
  notify("");
  const text = [listOf(plan), make("p", { class: "minor" }, "Those that recover or move on meanwhile are left alone.")];
  await question({ title: `${form.title}: ${counted(chosen.length, "transaction")}?`, text, yes: `Apply to ${chosen.length.toLocaleString()}` });

  const results = await forEach(chosen, "Sent", async (target) => {
    const answer = await submit(target, request, { reason });
    const warnings = request.name === "done" ? answer.explanation.warnings : [];
    const text = [outcomeOf(request.name, answer), ...warnings].join("; ");
    return { text, ack: answer.ack, isTrouble: answer.was_needless || warnings.length > 0 };
  });
  for (const { gid } of targets) if (plan.get(gid).isTrouble || isSettled(results.get(gid))) onSettled(gid);
  for (const { gid } of chosen) if (!results.has(gid)) results.set(gid, leftAlone("not tried, after an error"));
  const all = [...results.values()];
  return [`${form.title}:`, all.find(({ ack }) => ack), all.some(({ isTrouble }) => isTrouble) ? "warn" : "", listOf(results)];
}

const isSettled = (result) => result && (!result.error || REFUSALS.includes(result.error.status));
const leftAlone = (why) => ({ text: `left alone: ${why}`, isTrouble: true });

/** Return the result of a dry run for each workflow. Throws an error that is not a refusal. */
async function check(targets, request) {
  const plan = await forEach(targets, "Checked", async (target) => ({ text: (await dryRun(target, request)).effects.join(" ") }));
  const failed = [...plan.values()].find(({ error }) => error && !REFUSALS.includes(error.status));
  if (failed) throw failed.error;
  return plan;
}

async function askAction(targets, scope) {
  const offered = Object.keys(ACTIONS).filter((name) => targets.some((target) => !whyNot(name, target)));
  if (!offered.length) throw new Error("Workflows that are held after a restore are decided one by one. Open each of them");
  const action = select("action", offered.map((name) => [name, name]));
  const fields = make("div", { class: "fields" });
  const reason = input("reason", { required: "" });
  let form;
  action.onchange = () => {
    form = ACTIONS[action.value][0]();
    fields.replaceChildren(...form.text);
  };
  action.onchange();
  const text = [make("p", {}, `${scope} You will see what happens to each first.`), labelled("Action", action), fields, labelled("Reason", reason)];
  await question({ title: "Choose an action", text, yes: "Continue", isDangerous: false, focus: action });
  return [action.value, form, reason.value];
}

async function findUnfinished(filter) {
  const found = new Map();
  const statuses = filter.has("status") ? [filter.get("status")] : UNFINISHED;
  for (const status of statuses.filter((each) => !FINISHED.includes(each))) {
    let cursor = "";
    do {
      notify(`Found ${found.size.toLocaleString()}…`);
      const query = new URLSearchParams({ ...Object.fromEntries(filter), status, limit: 1000, cursor });
      const page = await get(`/v1/transactions?${query}`);
      for (const each of page.transactions.filter((each) => !isOver(each))) found.set(each.gid, targetOf(each));
      if (found.size > TRANSACTIONS_MAX) {
        throw new Error(`More than ${TRANSACTIONS_MAX.toLocaleString()} match: narrow the filter, or use quorumlog tx`);
      }
      cursor = page.next_cursor;
    } while (cursor);
  }
  return [...found.values()];
}

/** Call `send` for each target, and return the results by id. After an error that is not a refusal, the rest are
 * left out. */
async function forEach(targets, verb, send) {
  const results = new Map();
  const queue = targets.toReversed();
  async function work() {
    while (queue.length) {
      notify(`${verb} ${results.size.toLocaleString()} of ${targets.length.toLocaleString()}. Keep this page open.`);
      const target = queue.pop();
      try {
        results.set(target.gid, await send(target));
      } catch (error) {
        const outcome = { no: "left alone", yes: "changed, with an error" }[error.applied] ?? "outcome unknown";
        const message = error.message.replace(`workflow ${target.gid}`, "it").replace(`transaction ${target.gid}`, "it");
        results.set(target.gid, { text: `${outcome}: ${message}`, isTrouble: true, error });
        if (!REFUSALS.includes(error.status)) queue.length = 0;
      }
    }
  }
  await undisturbed(Promise.all(Array.from({ length: CONCURRENT_REQUESTS }, work)));
  return results;
}

/** Return a list with an item for each result, and the ids that have it. The first few are in sight. */
function listOf(results) {
  const groups = [...Map.groupBy(results.keys(), (gid) => results.get(gid).text)].sort((a, b) => b[1].length - a[1].length);
  const items = groups.map(([text, gids]) => {
    const rest = gids.slice(IDS_SHOWN);
    const more = rest.length ? make("details", {}, make("summary", {}, `and ${rest.length.toLocaleString()} more`), rest.join(", ")) : "";
    const ids = make("div", { class: "minor" }, gids.slice(0, IDS_SHOWN).join(", "), more);
    return make("li", {}, make("strong", {}, `${gids.length.toLocaleString()} of ${results.size.toLocaleString()}: `), text, ids);
  });
  return make("ul", { class: "results" }, ...items);
}
