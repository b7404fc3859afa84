// What an operator can do to one transaction. Each action returns what `act` needs.

import { dryRun, submit } from "./api.js";
import { input, labelled, question, select } from "./dialog.js";
import { $, make } from "./dom.js";
import { isOver, nextEvent } from "./explain.js";
import { act, notify } from "./notice.js";
import { completeForm, failingSteps, rerunForm, sendForm } from "./workflow-actions.js";

export function showActions(transaction, story) {
  $("actions").hidden = isOver(transaction);
  $("retry").onclick = () => act(() => retry(transaction));
  const isInWorker = Boolean(story && transaction.runs_in); // the workflows of DTM's clients are not
  const goesForward = isInWorker && transaction.status !== "aborting";
  const failing = isInWorker ? failingSteps(story, transaction.runs_in) : [];
  $("complete").hidden = !failing.length;
  $("complete").onclick = () => act(() => actOnWorkflow(story, completeForm(failing), "is completing the step"));
  $("send").hidden = !goesForward;
  $("send").onclick = () => act(() => actOnWorkflow(story, sendForm(story)));
  $("rerun").hidden = !(goesForward && story.steps.length);
  $("rerun").onclick = () => act(() => actOnWorkflow(story, rerunForm(story), "is going back to the step"));
  $("repair").hidden = Boolean(story) || !waitingCalls(transaction).length;
  $("repair").onclick = () => act(() => repair(transaction));
  $("rollback").hidden = transaction.status === "aborting";
  $("rollback").onclick = () => act(() => rollBack(transaction, story));
  $("stop").onclick = () => act(() => stop(transaction, story));
}

/** Submit an action. Without a majority, the answer takes several seconds. */
function change(gid, request, reason) {
  notify("Waiting for the node…");
  return submit(gid, request, { reason });
}

/** Ask for a confirmation and a reason, and then change the transaction. Return the response. */
async function intervene({ gid }, name, { title, text, yes }) {
  const reason = input("reason");
  await question({ title, text: [...text, labelled("Reason", reason)], yes });
  return change(gid, { name }, reason.value);
}

/** Ask for the fields of a form and a reason. Before a rerun, show what it undoes. */
async function actOnWorkflow({ gid }, form, outcome = "") {
  const reason = input("reason", { required: "" });
  const text = [...form.text, labelled("Reason", reason)];
  await question({ title: `${form.title}: ${gid}`, text, yes: form.yes, isDangerous: false });
  const request = form.request();
  if (request.name === "rerun") {
    const { effects } = await dryRun(gid, request);
    await question({ title: `Run ${gid} again?`, text: effects.map((each) => make("p", {}, each)), yes: "Undo and run again" });
  }
  return [form.outcome?.() ?? `${gid} ${outcome}.`, await change(gid, request, reason.value)];
}

async function retry(transaction) {
  const { gid } = transaction;
  const meaning = "Failed calls are retried now, without waiting for their backoff.";
  const answer = await intervene(transaction, "retry", { title: `Retry ${gid}?`, text: [make("p", {}, meaning)], yes: "Retry now" });
  return [`${gid}: ${nextEvent(answer)}.`, answer];
}

const REPAIRS = {
  done: "mark it as done by hand; a rollback compensates it",
  skip: "skip it as not needed; a rollback does not compensate it",
  redirect: "send it to another URL",
};

/** Return the calls that have failed, and are waiting for their next attempt. */
const waitingCalls = ({ explanation }) => explanation.steps.filter((step) => step.can_repair);

async function repair(transaction) {
  const step = select("step", waitingCalls(transaction).map(({ name, url }) => [name, `${name}: ${url}`]));
  const how = select("how", Object.entries(REPAIRS));
  const url = input("url", { spellcheck: "false" });
  const reason = input("reason", { required: "" });
  const text = [labelled("Step", step), labelled("Repair", how), labelled("New URL", url), labelled("Reason", reason)];
  text[2].hidden = true;
  how.onchange = () => (text[2].hidden = how.value !== "redirect");
  await question({ title: `Repair a step of ${transaction.gid}`, text, yes: "Repair" });
  const query = { step: step.value, ...(how.value === "redirect" && { url: url.value }) };
  const answer = await change(transaction.gid, { name: how.value, query }, reason.value);
  return [`${step.value}: ${REPAIRS[how.value]}.`, answer];
}

function listOfSteps(lines, story) {
  const list = make("ul", {}, ...lines.map((line) => make("li", {}, line)));
  return story?.isPartial ? [list, make("p", {}, "This list has only the steps that the page shows.")] : [list];
}

async function rollBack(transaction, story) {
  const { gid, explanation } = transaction;
  if (explanation.no_rollback) throw new Error(`${gid}: ${explanation.no_rollback}`);
  const none = "none, this step has no compensation";
  const calls = story
    ? story.steps.filter((step) => step.undo && !step.undone && step.state !== "refused").map((step) => `${step.id}: ${step.undo}`)
    : explanation.compensations.map(({ name, url }) => `${name}: ${url || none}`);
  let meaning = "It is rolled back now. ";
  if (story) meaning += "Its worker runs the compensations in reverse order, also that of a step that is under way.";
  else meaning += calls.length ? "These compensations are called:" : "There is nothing to compensate.";
  const text = [make("p", {}, meaning), ...listOfSteps(story ? calls.toReversed() : calls, story)];
  const answer = await intervene(transaction, "rollback", { title: `Roll back ${gid}?`, text, yes: "Roll back" });
  return [`${gid} is ${isOver(answer) ? answer.explanation.status : "being rolled back"}.`, answer];
}

async function stop(transaction, story) {
  const { gid } = transaction;
  const meaning =
    "It is stopped for good. Nothing more is called, and nothing is compensated: " +
    "what was done stays as it is, and somebody has to clean it up by hand.";
  const done = story
    ? story.steps.filter((step) => step.state === "done" && step.name).map((step) => `${step.id} was done: ${step.name}`)
    : transaction.explanation.left_standing.map(({ name, state, url }) => `${name} was ${state}: ${url}`);
  const text = [make("p", {}, meaning), ...listOfSteps(done, story)];
  const answer = await intervene(transaction, "stop", { title: `Stop ${gid} permanently?`, text, yes: "Force stop" });
  return [`${gid} was stopped.`, answer];
}
