// Requests to `quorumlog cluster ui`, and what it has last said of the cluster.

const WAIT_MS_MAX = 60_000;

/** The last frame that has arrived. */
export let present = null;

const updates = new EventTarget();

export function setPresent(frame) {
  present = frame;
  updates.dispatchEvent(new Event("frame"));
}

/** Return the first value of `find(frame)` that is truthy. `what` names it for the error after a timeout. */
export async function observed(what, find) {
  const deadline = performance.now() + WAIT_MS_MAX;
  while (performance.now() < deadline) {
    await new Promise((resolve) => updates.addEventListener("frame", resolve, { once: true }));
    const found = find(present);
    if (found) return found;
  }
  throw new Error(`Gave up waiting for ${what}.`);
}

/** Return the response of a route. The secret is the fragment of the page's address. */
export async function call(route, body = {}) {
  const headers = { Authorization: `Bearer ${encodeURIComponent(location.hash.slice(1))}` };
  const response = await fetch(`api/${route}`, { method: "POST", headers, body: JSON.stringify(body) }).catch(() => {
    throw new Error("The command that served this page does not answer. Run it again, and open its new address.");
  });
  const answer = await response.json();
  if (!response.ok) throw new Error(answer.error);
  return answer;
}
