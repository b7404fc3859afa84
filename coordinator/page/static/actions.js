// What an operator can do to one transaction. Each action returns what `act` needs.

import { dryRun, submit } from "./api.js";
import { input, labelled, question, select } from "./dialog.js";
import { $, make } from "./dom.js";
import { isOver, nextEvent, outcomeOf } from "./explain.js";
import { act, notify } from "./notice.js";
import { acceptForm, completeForm, failingSteps, releaseForm, rerunForm, sendForm } from "./workflow-actions.js";

/** Offer the actions that the API accepts. Each applies to the transaction as it is shown at the click. */
export function showActions(transaction, story) {
  const { actions, runs_in: runsIn } = transaction;
  function offer(id, isOffered, action) {
    $(id).hidden = !isOffered;
    $(id).onclick = () => act(action);
  }
  const has = (name) => actions.includes(name);
  $("actions").hidden = !actions.length;
  offer("retry", has("retry"), () => retry(transaction));
  offer("repair", has("done") && !runsIn, () => repair(transaction));
  offer("complete", has("done") && runsIn, () => actOnWorkflow(transaction, completeForm(failingSteps(story, runsIn))));
  offer("send", has("send"), () => actOnWorkflow(transaction, sendForm(story)));
  offer("rerun", has("rerun"), () => actOnWorkflow(transaction, rerunForm(story)));
  offer("release", has("release"), () => decide(transaction, releaseForm()));
  offer("accept", has("accept"), () => decide(transaction, acceptForm()));
  offer("rollback", has("rollback"), () => rollBack(transaction, story));
  offer("stop", has("stop"), () => stop(transaction, story));
}

/** Submit an action. Without a majority, the answer takes several seconds. */
function change(transaction, request, reason) {
  notify("Waiting for the node…");
  return submit(transaction, request, { reason });
}

/** Ask for a confirmation and a reason, and then change the transaction. Return the response. */
async function intervene(transaction, name, { title, text, yes }) {
  const reason = input("reason");
  await question({ title, text: [...text, labelled("Reason", reason)], yes });
  return change(transaction, { name }, reason.value);
}

const effectsOf = async (workflow, request) => (await dryRun(workflow, request)).effects.map((each) => make("p", {}, each));

/** Ask for the fields of a form and a reason. Before a rerun, show what it undoes. */
async function actOnWorkflow(workflow, form) {
  const { gid } = workflow;
  const reason = input("reason", { required: "" });
  const text = [...form.text, labelled("Reason", reason)];
  await question({ title: `${form.title}: ${gid}`, text, yes: form.yes, isDangerous: false });
  const request = form.request();
  if (request.name === "rerun") await question({ title: `Run ${gid} again?`, text: await effectsOf(workflow, request), yes: "Undo and run again" });
  const answer = await change(workflow, request, reason.value);
  if (request.name === "done") return withWarnings(`${gid}: ${outcomeOf("done", answer)}.`, answer);
  return [(!answer.was_needless && form.outcome?.()) || `${gid}: ${outcomeOf(request.name, answer)}.`, answer];
}

/** Report work that was done by hand, and whether it may be a duplicate. */
function withWarnings(message, answer) {
  const { warnings } = answer.explanation;
  return [[message, ...warnings.map((each) => `${each}.`)].join(" "), answer, warnings.length ? "warn" : ""];
}

/** Release a workflow or accept a difference. What that does depends on why it has halted. */
async function decide(workflow, form) {
  return actOnWorkflow(workflow, { ...form, text: [...form.text, ...(await effectsOf(workflow, form.request()))] });
}

async function retry(transaction) {
  const { gid } = transaction;
  const meaning = "Failed calls are retried now, without waiting for their backoff.";
  const answer = await intervene(transaction, "retry", { title: `Retry ${gid}?`, text: [make("p", {}, meaning)], yes: "Retry now" });
  return [`${gid}: ${outcomeOf("retry", answer)}.${isOver(answer) ? "" : ` Next: ${nextEvent(answer)}.`}`, answer];
}

// Each repair as a choice, and as what has happened.
const REPAIRS = {
  done: ["mark it as done by hand; a rollback compensates it", "is marked as done by hand"],
  skip: ["skip it as not needed; a rollback does not compensate it", "was skipped"],
  redirect: ["send it to another URL", "now goes to the new URL"],
};

async function repair(transaction) {
  const waiting = transaction.explanation.steps.filter((step) => step.can_repair);
  const step = select("step", waiting.map(({ name, url }) => [name, `${name}: ${url}`]));
  const how = select("how", Object.entries(REPAIRS).map(([name, [choice]]) => [name, choice])); // an attempt may end meanwhile
  const url = input("url", { spellcheck: "false" });
  const reason = input("reason", { required: "" });
  const text = [labelled("Step", step), labelled("Repair", how), labelled("New URL", url), labelled("Reason", reason)];
  text[2].hidden = true;
  how.onchange = () => (text[2].hidden = how.value !== "redirect");
  await question({ title: `Repair a step of ${transaction.gid}`, text, yes: "Repair" });
  const query = { step: step.value, ...(how.value === "redirect" && { url: url.value }) };
  const answer = await change(transaction, { name: how.value, query }, reason.value);
  return withWarnings(`${step.value} ${REPAIRS[how.value][1]}${answer.was_needless ? " already" : ""}.`, answer);
}

function listOfSteps(lines, story) {
  const list = make("ul", {}, ...lines.map((line) => make("li", {}, line)));
  return story?.isPartial ? [list, make("p", {}, "This list has only the steps that the page shows.")] : [list];
}

async function rollBack(transaction, story) {
  const { gid, explanation } = transaction;
  const none = "none, this step has no compensation";
  const calls = story
    ? story.steps.filter((step) => step.undo && !step.undone && step.state !== "refused").map((step) => `${step.id}: ${step.undo}`)
    : explanation.compensations.map(({ name, url }) => `${name}: ${url || none}`);
  let meaning = "Its rollback begins now. ";
  if (story) meaning += "Its worker runs the compensations in reverse order, also that of a step that is under way.";
  else meaning += calls.length ? "These compensations are called:" : "There is nothing to compensate.";
  const text = [make("p", {}, meaning), ...listOfSteps(story ? calls.toReversed() : calls, story)];
  const answer = await intervene(transaction, "rollback", { title: `Roll back ${gid}?`, text, yes: "Roll back" });
  return [`${gid} is ${outcomeOf("rollback", answer)}.`, answer];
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
  return [`${gid} was ${outcomeOf("stop", answer)}.`, answer];
}
