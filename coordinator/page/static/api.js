// Requests to the /v1/ API of the node that served the page.

import { input, labelled, question } from "./dialog.js";
import { $, make } from "./dom.js";
import { setNow } from "./time.js";

const ANSWER_MS_MAX = 15_000;

let token = sessionStorage.getItem("token") ?? ""; // outlasts a reload, but not the tab
let tokenAsked = null;

/** The node has not answered, so the outcome of a change is unknown. */
export class NoAnswer extends Error {}

export const pathOf = (gid) => `/v1/transactions/${encodeURIComponent(gid)}`;

/** Read this node's own copy of the store, which works without a majority. The alerts say when it may be old. */
export function get(path, timeoutMs = ANSWER_MS_MAX) {
  const headers = { "Quorumlog-Consistency": "serializable", Prefer: "short-pages" };
  return request(path, { headers }, timeoutMs).catch(asNotApplied);
}

/** Return a full page of the transactions that match `filter`. A long search takes several requests. */
export async function search(filter, limit) {
  const query = new URLSearchParams(filter);
  const transactions = [];
  for (;;) {
    query.set("limit", limit - transactions.length);
    const page = await get(`/v1/transactions?${query}`);
    transactions.push(...page.transactions);
    if (transactions.length >= limit || !page.is_short) return { ...page, transactions };
    query.set("cursor", page.next_cursor);
  }
}

/** `body` is JSON text, which is sent as it is: parsing would round large numbers. */
export function post(path, body) {
  return request(path, { method: "POST", body }, ANSWER_MS_MAX);
}

/** Send the action `name` for a transaction, if it is still in the stage in which it was read. `more` are
 * further parameters. */
export function submit({ gid, stage }, { name, query, body }, more) {
  return post(`${pathOf(gid)}/${name}?${new URLSearchParams({ ...query, ...more, if_stage: stage })}`, body);
}

/** Ask what `submit` would do. The response says that in `effects`. */
export function dryRun(transaction, action) {
  return submit(transaction, action, { dry_run: true }).catch(asNotApplied);
}

/** A request that only reads has changed nothing, however it has failed. */
function asNotApplied(error) {
  throw Object.assign(error, { applied: "no" });
}

/** Return the body of the response. Throws Declined, NoAnswer, or an Error with the message, the `applied`
 * and the HTTP `status` of the API. */
async function request(path, options, timeoutMs) {
  for (;;) {
    const sent = token;
    const headers = { ...options.headers, ...(sent && { Authorization: `Bearer ${sent}` }) };
    let answer;
    let body;
    try {
      answer = await fetch(path, { ...options, headers, signal: AbortSignal.timeout(timeoutMs) });
      body = await answer.json();
    } catch {
      throw Object.assign(new NoAnswer("This node does not answer"), { applied: "unknown" });
    }
    setNow(Date.parse(answer.headers.get("Date")) || Date.now());
    if (answer.ok) return body;
    const wantsToken = answer.status === 401 && body.reason !== "no_token_file";
    const hint = answer.status === 403 && sent ? ". “Change token”, at the top, takes another one" : "";
    if (!wantsToken) throw Object.assign(new Error(body.error + hint), { applied: body.applied, reason: body.reason, status: answer.status });
    if (sent !== token) continue;
    await askToken(sent ? "This token is invalid." : "This node requires a token.");
  }
}

/** Several requests may want a token at once, and one question is enough. Throws Declined. */
export function askToken(why) {
  tokenAsked ??= readToken(why).finally(() => {
    tokenAsked = null;
  });
  return tokenAsked;
}

/** Forget the token, and all that it has shown. */
export function signOut() {
  sessionStorage.removeItem("token");
  location.reload();
}

async function readToken(why) {
  const field = input("token", { id: "token", type: "password", pattern: "[ -~]*" }); // what a header can hold
  const text = [make("p", {}, why), labelled("Token", field)];
  await question({ title: "Token", text, yes: "Continue", isDangerous: false, focus: field });
  token = field.value.trim();
  sessionStorage.setItem("token", token);
  $("session").hidden = !token;
}

$("session").hidden = !token;
