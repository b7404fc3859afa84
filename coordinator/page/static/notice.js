// Runs what a button does, and tells the operator how it went.

import { Declined } from "./dialog.js";
import { $, make } from "./dom.js";
import { reload } from "./refresh.js";

const APPLIED = {
  no: "Nothing was changed.",
  yes: "The change was made.",
  unknown: "The change may have been made: check before you try again.",
};

/** `details` is an element to show below the text. */
export function notify(text, tone = "", details = "") {
  const close = make("button", { type: "button", class: "close", "aria-label": "Close" });
  close.onclick = () => notify("");
  $("notice").replaceChildren(...(text ? [close, make("div", {}, text, details)] : []));
  $("notice").className = `notice ${tone}`;
}

/** Run an action. It returns its message and the API's response, which says if the ack policy was not met.
 * A tone and details may follow. */
export async function act(action) {
  notify("");
  try {
    const [message, { ack } = {}, tone, details] = await action();
    await reload();
    notify(message + ackWarning(ack), ack ? "warn" : tone, details);
  } catch (error) {
    if (error instanceof Declined) return notify("");
    reload(); // some of it may have been done
    const effect = error.reason === "clash" ? "Its history now says so." : APPLIED[error.applied];
    notify(`${error.message.replace(/\.$/, "")}. ${effect ?? ""}`.trim(), "bad");
  }
}

function ackWarning(ack) {
  return ack ? ` The ack policy is ${ack.verdict}, so only a majority has this change: ${ack.detail}.` : "";
}

/** Wait for long work that reports its progress in the notice. Meanwhile no other action can begin, since its
 * result would be overwritten, and the browser asks before it leaves the page. */
export async function undisturbed(work) {
  const views = document.querySelectorAll("main");
  const askFirst = (event) => event.preventDefault();
  addEventListener("beforeunload", askFirst);
  for (const view of views) view.inert = true;
  try {
    return await work;
  } finally {
    removeEventListener("beforeunload", askFirst);
    for (const view of views) view.inert = false;
  }
}

/** The second click of a double click may hit a button that the first has brought up, such as the confirmation of
 * the next question, or "Resume" after "Pause". */
function ignoreSecondClick(event) {
  if (event.detail > 1 && event.target.closest("button")) {
    event.preventDefault();
    event.stopPropagation();
  }
}

addEventListener("click", ignoreSecondClick, { capture: true });
