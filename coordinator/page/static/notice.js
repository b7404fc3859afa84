// Runs what a button does, and tells the operator how it went.

import { Declined } from "./dialog.js";
import { $, say } from "./dom.js";
import { reload } from "./refresh.js";

const APPLIED = {
  no: "Nothing was changed.",
  yes: "The change was made.",
  unknown: "The change may have been made: check before you try again.",
};

export function notify(text, tone = "") {
  say("notice", text);
  $("notice").className = `notice ${tone}`;
}

/** Run an action. It returns its message and the API's response, which says if the ack policy was not met. */
export async function act(action) {
  notify("");
  try {
    const [message, { ack } = {}] = await action();
    await reload();
    if (ack) notify(`${message} The ack policy is ${ack.verdict}, so only a majority has this change: ${ack.detail}.`, "warn");
    else notify(message);
  } catch (error) {
    if (error instanceof Declined) return;
    reload(); // some of it may have been done
    notify(`${error.message.replace(/\.$/, "")}. ${APPLIED[error.applied] ?? ""}`.trim(), "bad");
  }
}
