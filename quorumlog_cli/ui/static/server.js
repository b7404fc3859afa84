// Requests to `quorumlog cluster ui`, and what it has last said of the cluster.

import { PageError } from "./language.js";

const WAIT_MS_MAX = 60_000;

/** The last frame that has arrived. */
export let present = null;

const updates = new EventTarget();

let scenario; // the id of the scenario whose step is running

/** Send the requests of `step` as part of a scenario, so that none of them takes effect after its cleanup. */
export async function asStepOf(id, step) {
  scenario = id;
  try {
    return await step();
  } finally {
    scenario = undefined;
  }
}

export function setPresent(frame) {
  present = frame;
  updates.dispatchEvent(new Event("frame"));
}

/** Return the first value of `find(frame)` that is truthy. The texts name it for the error after a timeout. */
export async function observed(english, chinese, find) {
  const deadline = performance.now() + WAIT_MS_MAX;
  while (performance.now() < deadline) {
    await new Promise((resolve) => updates.addEventListener("frame", resolve, { once: true }));
    const found = find(present);
    if (found) return found;
  }
  throw new PageError(`Gave up waiting for ${english}.`, `等待${chinese}超时。`);
}

/** Return the response of a route. The secret is the fragment of the page's address. */
export async function call(route, body = {}, options = {}) {
  const headers = { Authorization: `Bearer ${encodeURIComponent(location.hash.slice(1))}` };
  const response = await fetch(`api/${route}`, { method: "POST", headers, body: JSON.stringify({ ...body, scenario }), ...options }).catch(() => {
    throw new PageError(
      "The command that served this page does not answer. Run it again, and open its new address.",
      "提供本页面的命令没有响应。请重新运行它，并打开新的地址。",
    );
  });
  const answer = await response.json();
  if (!response.ok) throw new Error(answer.error);
  return answer;
}
