// A participant in Node.js, on PostgreSQL: a bank in which alice and bob start with ten euros each.
//
//   npm ci && node bank.mjs
//
// PGHOST, PGUSER and PGDATABASE name its database, and QUORUMLOG_COORDINATOR any cluster but the local one.
// QUORUMLOG_COORDINATOR_TOKEN has the token, if the cluster needs one. Then try:
//
//   curl http://127.0.0.1:8098/transfer -d '{"id": "t1", "from": "alice", "to": "bob", "euros": 3}'
//
// POST /withdraw, /deposit             a saga's actions, with the payload {"account": "alice", "euros": 3}
// POST /undo_withdraw, /undo_deposit   their compensations
// POST /transfer                       withdraws locally, and deposits by a message if that commits
// GET  /check_back                     tells the coordinator whether that transaction has committed

import { once } from "node:events";
import { createServer } from "node:http";
import { setTimeout as sleep } from "node:timers/promises";

import { Refused, checkBack, commitForMessage, createTable, handleCall, pool } from "./barrier.mjs";

const PORT = Number(process.env.PORT ?? 8098);
const COORDINATORS = (process.env.QUORUMLOG_COORDINATOR ?? "http://127.0.0.1:36789").split(",");
const TOKEN = process.env.QUORUMLOG_COORDINATOR_TOKEN;
const MAX_BODY_BYTES = 2 * 1024 * 1024; // more than a whole request to the coordinator may have

// fetch refuses such a URL, with an error that quotes it.
if (COORDINATORS.some((url) => url.includes("@"))) throw new Error("put the token into its own variable");

class BadRequest extends Error {}

async function addToBalance(db, account, euros) {
  const sql = "UPDATE accounts SET euros = euros + $2 WHERE name = $1 RETURNING euros";
  const { rows } = await db.query(sql, [account, euros]);
  if (rows.length === 0) throw new Refused("no such account");
  return { balance: Number(rows[0].euros) };
}

async function withdraw(db, { account, euros }) {
  const result = await addToBalance(db, account, -euros);
  if (result.balance < 0) throw new Refused("not enough money"); // which rolls the update back
  return result;
}

const deposit = (db, { account, euros }) => addToBalance(db, account, euros);

// A compensation cannot be refused, so this one may overdraw the account.
const undoDeposit = (db, { account, euros }) => addToBalance(db, account, -euros);

/** Returns the handler for an action or a compensation whose work is `work(db, payload)`. */
function participant(work) {
  return (query, body, headers) => {
    const call = parseCall(query);
    // TCC's operations need more cases than this barrier has.
    if (!["action", "compensate"].includes(call.op)) throw new BadRequest("op must be action or compensate");
    const actionDone = query.get("action_done") === "1" || "x-quorumlog-action-done" in headers;
    const inHeader = new URLSearchParams(headers["x-quorumlog-redelivery"]); // if the call is signed
    const noRecord = query.get("quorumlog_no_record") ?? inHeader.get("quorumlog_no_record");
    // The invalid payload of a message is not refused, since the next deploy may know it.
    const Invalid = call.trans_type === "msg" ? BadRequest : Refused;
    const run = (db) => work(db, parsePayload(body, ["account"], Invalid));
    return handleCall(call, run, { actionDone, noRecord });
  };
}

async function transfer(query, body) {
  const { id: gid, from, to, euros } = parsePayload(body, ["id", "from", "to"]);
  const message = {
    gid,
    trans_type: "msg",
    steps: [{ action: `${ownUrl}/deposit` }],
    // With `from`, the coordinator can tell this transfer from another with the same id.
    payloads: [JSON.stringify({ account: to, euros, from })],
    query_prepared: `${ownUrl}/check_back`,
    timeout_to_fail: 5,
  };
  const prepared = await askCoordinator("prepare", message);
  if (prepared.status === 409) {
    if (prepared.body.reason === "id_taken") throw new Refused("the id belongs to another transaction");
    if (["submitted", "succeed"].includes(prepared.body.status)) return { status: 200, body: null };
    if (prepared.body.may_be_committed === false) throw new Refused("the message has already failed");
    return { status: 502, body: { message: "it may be half done: do not repeat it under a new id" } };
  }
  if (prepared.status === 503) throw new Error(prepared.body.message);
  if (prepared.status !== 200) throw new BadRequest(`the coordinator says: ${prepared.body.message}`);

  try {
    await commitForMessage(gid, async (db) => {
      // The deposit cannot be refused once this has committed, so check its account now.
      const { rowCount } = await db.query("SELECT FROM accounts WHERE name = $1", [to]);
      if (rowCount === 0) throw new Refused("no such account");
      await withdraw(db, { account: from, euros });
    });
  } catch (error) {
    // A failed commit may have succeeded, and so may another attempt. Only the barrier knows.
    if (!(await checkBack(gid))) {
      await askCoordinator("abort", message);
      throw error;
    }
  }
  await askCoordinator("submit", message); // If this fails, the check-back gets the message delivered.
  return { status: 200, body: null };
}

async function answerCheckBack(query) {
  if (!(await checkBack(parseCall(query).gid))) throw new Refused("not committed");
  return { status: 200, body: null };
}

/** Returns the coordinator's response, or the status 503 if no member has given a definite one. */
async function askCoordinator(name, message) {
  for (let attempt = 0; attempt < 6; attempt++) {
    await sleep(200 * attempt);
    const url = `${COORDINATORS[attempt % COORDINATORS.length]}/api/dtmsvr/${name}`;
    try {
      const body = JSON.stringify(message);
      const headers = TOKEN ? { authorization: `Bearer ${TOKEN}` } : {};
      const response = await fetch(url, { method: "POST", headers, body, signal: AbortSignal.timeout(5000) });
      const result = { status: response.status, body: await response.json() };
      if (![423, 425, 429].includes(result.status) && result.status < 500) return result;
    } catch (error) {
      console.error(`${name}: ${error.cause?.message ?? error.message}`);
    }
  }
  return { status: 503, body: { message: "the coordinator is unavailable" } };
}

const isName = (value, limit) =>
  typeof value === "string" && value !== "" && value.length <= limit && !value.includes("\0");

function parseCall(query) {
  const call = {};
  for (const [name, limit] of Object.entries({ gid: 128, branch_id: 128, op: 45, trans_type: 45 })) {
    call[name] = query.get(name);
    if (!isName(call[name], limit)) throw new BadRequest(`${name} must have 1 to ${limit} characters`);
  }
  return call;
}

/** Returns the JSON object in `body`, which must have an amount of `euros` and the strings `names`. */
function parsePayload(body, names, Invalid = Refused) {
  let payload;
  try {
    payload = JSON.parse(body);
  } catch {
    throw new Invalid("the payload is not JSON");
  }
  if (!Number.isSafeInteger(payload?.euros) || payload.euros <= 0) {
    throw new Invalid("euros must be a positive whole number");
  }
  for (const name of names) {
    if (!isName(payload[name], 128)) throw new Invalid(`${name} must be a string of 1 to 128 characters`);
  }
  return payload;
}

const routes = {
  "POST /withdraw": participant(withdraw),
  "POST /undo_withdraw": participant(deposit),
  "POST /deposit": participant(deposit),
  "POST /undo_deposit": participant(undoDeposit),
  "POST /transfer": transfer,
  "GET /check_back": answerCheckBack,
};

async function readBody(request) {
  let body = Buffer.alloc(0);
  for await (const chunk of request) {
    body = Buffer.concat([body, chunk]);
    if (body.length > MAX_BODY_BYTES) throw new BadRequest(`the body has over ${MAX_BODY_BYTES} bytes`);
  }
  return body.toString();
}

async function respondTo(request) {
  try {
    const url = new URL(request.url, ownUrl);
    const handler = routes[`${request.method} ${url.pathname}`];
    if (!handler) return { status: 404, body: { message: "no such route" } };
    return await handler(url.searchParams, await readBody(request), request.headers);
  } catch (error) {
    if (error instanceof BadRequest) return { status: 400, body: { message: error.message } };
    if (error instanceof Refused) return { status: 409, body: { message: error.message } };
    // Never 409, which would promise that the work is not done and never will be.
    console.error(error.stack);
    return { status: 500, body: { message: "the outcome is unknown: repeat the request" } };
  }
}

await createTable();
await pool.query(`CREATE TABLE IF NOT EXISTS accounts (name TEXT PRIMARY KEY, euros BIGINT NOT NULL);
                  INSERT INTO accounts VALUES ('alice', 10), ('bob', 10) ON CONFLICT DO NOTHING`);

const server = createServer(async (request, response) => {
  const { status, body } = await respondTo(request);
  response.writeHead(status, { "content-type": "application/json" }).end(JSON.stringify(body));
});
await once(server.listen(PORT, "127.0.0.1"), "listening");
const ownUrl = `http://127.0.0.1:${server.address().port}`;
console.log(`listening on ${ownUrl}`);
