// What an operator can do to one transaction. Each action returns what `act` needs.

import { pathOf, post } from "./api.js";
import { input, labelled, question, select } from "./dialog.js";
import { $, make } from "./dom.js";
import { COMPENSATIONS, isOver, relevantCalls, stepName } from "./explain.js";
import { act } from "./notice.js";

export function showActions(transaction) {
  $("actions").hidden = isOver(transaction);
  $("retry").onclick = () => act(() => retry(transaction));
  $("repair").hidden = !waitingCalls(transaction).length;
  $("repair").onclick = () => act(() => repair(transaction));
  $("rollback").hidden = transaction.status === "aborting";
  $("rollback").onclick = () => act(() => rollBack(transaction));
  $("stop").onclick = () => act(() => stop(transaction));
}

/** Ask for a confirmation and a reason, and then change the transaction. Return the response. */
async function intervene({ gid }, name, { title, text, yes }) {
  const reason = input("reason");
  await question({ title, text: [...text, labelled("Reason", reason)], yes });
  return post(`${pathOf(gid)}/${name}?${new URLSearchParams({ reason: reason.value })}`);
}

async function retry(transaction) {
  const { gid } = transaction;
  const meaning = "Failed calls are retried now, without waiting for their backoff.";
  const answer = await intervene(transaction, "retry", { title: `Retry ${gid}?`, text: [make("p", {}, meaning)], yes: "Retry now" });
  return [`${gid} is being retried.`, answer];
}

const REPAIRS = {
  done: "mark it as done by hand; a rollback compensates it",
  skip: "skip it as not needed; a rollback does not compensate it",
  redirect: "send it to another URL",
};

/** Return the calls that have failed, and are waiting for their next attempt. */
function waitingCalls(transaction) {
  const isOpen = (call) => call.status === "prepared" && call.attempts && !call.running;
  return isOver(transaction) ? [] : relevantCalls(transaction).filter(isOpen);
}

async function repair(transaction) {
  const step = select("step", waitingCalls(transaction).map((call) => [stepName(call), `${stepName(call)}: ${call.url}`]));
  const how = select("how", Object.entries(REPAIRS));
  const url = input("url", { spellcheck: "false" });
  const reason = input("reason", { required: "" });
  const text = [labelled("Step", step), labelled("Repair", how), labelled("New URL", url), labelled("Reason", reason)];
  text[2].hidden = true;
  how.onchange = () => (text[2].hidden = how.value !== "redirect");
  await question({ title: `Repair a step of ${transaction.gid}`, text, yes: "Repair" });
  const query = new URLSearchParams({ step: step.value, reason: reason.value });
  if (how.value === "redirect") query.set("url", url.value);
  const answer = await post(`${pathOf(transaction.gid)}/${how.value}?${query}`);
  return [`${step.value}: ${REPAIRS[how.value]}.`, answer];
}

/** Return the compensations of the steps that may have taken effect. */
function compensations({ type, calls }) {
  const begun = calls.filter((call) => !COMPENSATIONS.includes(call.op) && (call.attempts || call.status === "succeed"));
  const branches = new Set(begun.map((call) => call.branch));
  return calls.filter((call) => COMPENSATIONS.includes(call.op) && (["tcc", "xa"].includes(type) || branches.has(call.branch)));
}

async function rollBack(transaction) {
  const { gid, irreversible } = transaction;
  if (irreversible) throw new Error(`${gid} cannot be rolled back: ${irreversible}`);
  const calls = compensations(transaction);
  const meaning = calls.length ? "It is rolled back now, and ends as failed. These compensations are called:" : "It ends as failed. There is nothing to compensate.";
  const items = calls.map((call) => make("li", {}, `${stepName(call)}: ${call.url || "none, this step has no compensation"}`));
  const text = [make("p", {}, meaning), make("ul", {}, ...items)];
  const answer = await intervene(transaction, "rollback", { title: `Roll back ${gid}?`, text, yes: "Roll back" });
  return [`${gid} is being rolled back.`, answer];
}

async function stop(transaction) {
  const { gid } = transaction;
  const meaning =
    "It ends as failed. Nothing more is called, and nothing is compensated: " +
    "what was done stays as it is, and somebody has to clean it up by hand.";
  const done = relevantCalls(transaction).filter((call) => call.status === "succeed");
  const items = done.map((call) => make("li", {}, `${stepName(call)} was done: ${call.url}`));
  const text = [make("p", {}, meaning), make("ul", {}, ...items)];
  const answer = await intervene(transaction, "stop", { title: `Stop ${gid} permanently?`, text, yes: "Force stop" });
  return [`${gid} was stopped.`, answer];
}
