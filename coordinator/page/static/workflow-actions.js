// The actions that only workflows have, for one of them (actions.js) or for many (bulk.js).
//
// Each is a function that returns a form: its `title`, its `text` with the fields, its `yes` button, and
// `request()`, which returns the API's `name`, the `query` and the `body` for what was entered. It may
// have an `outcome()`, which says what was done to one workflow. For one workflow it offers its steps; for many, it
// asks for the name of a step.

import { input, jsonField, labelled, select } from "./dialog.js";
import { make } from "./dom.js";

const required = (name, attributes = {}) => input(name, { required: "", spellcheck: "false", ...attributes });

/** Return the waits for steps that can be completed. A halted workflow may not get past one that was running. */
export function failingSteps({ waits }, { state }) {
  return waits.filter(({ type }) => type === "retry" || (type === "step" && state === "halted"));
}

export function sendForm(story) {
  const awaited = story?.waits.find(({ type }) => type === "event" || type === "message");
  const kind = select("kind", [["event", "an event, for run.event"], ["message", "a message, for run.receive"]]);
  kind.value = awaited?.type ?? "event";
  const name = required("name", { value: awaited?.name ?? "" });
  const value = jsonField("value");
  // A value cannot be taken back, and one of the wrong type halts the workflow. So null must be typed.
  Object.assign(value, { required: true, placeholder: 'such as true, "text" or null' });
  // With an id, the message is delivered once even if the browser repeats the request.
  const id = () => ({ message_id: crypto.getRandomValues(new Uint32Array(3)).join("-") });
  return {
    title: "Send an event or a message",
    text: [labelled("Send", kind), labelled("Name", name), labelled("Value, as JSON", value)],
    yes: "Send",
    request: () => ({
      name: "send",
      query: { [kind.value]: name.value, ...(kind.value === "message" && id()) },
      body: value.value,
    }),
    outcome() {
      const isAwaited = story.waits.some((wait) => wait.type === kind.value && wait.name === name.value);
      const sent = `The ${kind.value} ${name.value} was sent to ${story.gid}`;
      return isAwaited ? `${sent}.` : `${sent}, which was not waiting for one of that name. It is kept in case it does.`;
    },
  };
}

export function completeForm(failing) {
  const choice = ({ step: id, op, name }) => [`${id}/${op}`, `${id} ${op === "compensate" ? "undo: " : ""}${name}`];
  const step = failing ? select("step", failing.map(choice)) : required("step", { placeholder: "its id or name" });
  const result = jsonField("result");
  const meaning = "The step is not retried, and the workflow goes on with this result. Do the step's work by hand first.";
  return {
    title: "Complete a failing step",
    text: [make("p", {}, meaning), labelled("Step", step), labelled("Result, as JSON", result)],
    yes: "Complete",
    request: () => ({ name: "done", query: { step: step.value }, body: result.value }),
  };
}

/** Return the form of an action without fields. Its dry run says what it does. */
const decision = (name, title, yes, meaning) => () => ({ title, text: [make("p", {}, meaning)], yes, request: () => ({ name }) });

export const acceptForm = decision("accept", "Accept a difference", "Accept", "Read why it has halted, and check that the difference is harmless.");
export const releaseForm = decision("release", "Release", "Release", "It may repeat or undo earlier work, so check its outcome in your own data first.");

export function rerunForm(story) {
  const steps = story?.steps.filter(({ op }) => op === "action").map(({ id, name, type }) => [id, `${id} ${name || type}`]);
  const step = story ? select("step", steps.toReversed()) : required("step", { placeholder: "its id or name" });
  const meaning = "This step and all later ones are undone, and then run again. You will see what that means first.";
  const isPartial = story && story.steps.length < story.steps_total;
  const hint = isPartial ? " The list has only the steps on the current page." : "";
  return {
    title: "Run again from a step",
    text: [make("p", {}, meaning + hint), labelled("Step", step)],
    yes: "Continue",
    request: () => ({ name: "rerun", query: { step: step.value } }),
  };
}
