// Requests to `quorumlog cluster ui`, and the frames that arrive from it.

import { PageError } from "./language.js";

const frames = new EventTarget();

export const announceFrame = (frame) => frames.dispatchEvent(new CustomEvent("frame", { detail: frame }));

export const nextFrame = () => new Promise((resolve) => frames.addEventListener("frame", ({ detail }) => resolve(detail), { once: true }));

export class NoAnswer extends PageError {
  constructor() {
    super("The command that served this page does not answer. Run it again, and open its new address.", "提供本页面的命令没有响应。请重新运行它，并打开新的地址。");
  }
}

/** Return the response of a route, or throw a PageError. The secret is the fragment of the page's address. */
export async function call(route, body = {}, options = {}) {
  const headers = { Authorization: `Bearer ${encodeURIComponent(location.hash.slice(1))}` };
  let response, answer;
  try {
    response = await fetch(`api/${route}`, { method: "POST", headers, body: JSON.stringify(body), ...options });
    answer = await response.json();
  } catch {
    throw new NoAnswer();
  }
  if (!response.ok) throw new PageError(answer.error, answer.error_zh);
  return answer;
}
