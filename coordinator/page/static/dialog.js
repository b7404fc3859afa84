// The modal dialog, which asks for a confirmation, a reason or a token.

import { $, make, say } from "./dom.js";

export class Declined extends Error {}

/** Settles once the last dialog's close event has been handled, which is some time after it has closed. */
let dialogSettled = Promise.resolve();

/** Show the dialog with the elements `text`. Throws Declined if the answer is no. The focus is on "Cancel", so
 * that Enter confirms nothing by accident, unless `focus` is a field. */
export async function question({ title, text, yes, isDangerous = true, focus = $("question-no") }) {
  const dialog = $("question");
  if (!dialog.open) await dialogSettled;
  // Otherwise, submitting a token would also confirm the question that was open before.
  if (dialog.open) throw new Error("Answer the other question first.");
  say("question-title", title);
  say("question-yes", yes);
  $("question-text").replaceChildren(...text);
  $("question-yes").className = isDangerous ? "danger" : "primary";
  dialog.returnValue = "";
  dialog.showModal();
  focus.focus();
  const answer = new Promise((resolve, reject) => {
    const close = () => {
      $("question-text").replaceChildren();
      if (dialog.returnValue) resolve();
      else reject(new Declined());
    };
    dialog.addEventListener("close", close, { once: true });
  });
  dialogSettled = answer.catch(() => {});
  return answer;
}

export const input = (name, attributes = {}) => make("input", { name, autocomplete: "off", ...attributes });
export const labelled = (label, field) => make("label", {}, `${label} `, field);

/** Return a field that takes a JSON value. An empty one stands for null. */
export function jsonField(name) {
  const field = make("textarea", { name, rows: 3, spellcheck: "false", placeholder: "null" });
  field.oninput = () => {
    try {
      JSON.parse(field.value.trim() || "null");
      field.setCustomValidity("");
    } catch {
      field.setCustomValidity('This is not JSON. A string needs quotes, as in "text".');
    }
  };
  return field;
}

/** Return a select element. `choices` are [value, text] pairs. */
export function select(name, choices) {
  return make("select", { name }, ...choices.map(([value, text]) => make("option", { value }, text)));
}
