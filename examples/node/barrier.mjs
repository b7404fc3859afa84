// The barrier for sagas and messages, in Node.js on PostgreSQL.
//
// It follows "The barrier in any language" in `quorumlog manual participants`.
// A call is identified by { gid, branch_id, op, trans_type }.

import pg from "pg";

/** Thrown by work that cannot be done. After any other error, the outcome counts as unknown. */
export class Refused extends Error {}

// Configured by PGHOST, PGUSER and PGDATABASE.
export const pool = new pg.Pool({ connectionTimeoutMillis: 5000 });
// Without these listeners, a lost connection would end the process.
pool.on("connect", (db) => db.on("error", (error) => console.error(`database: ${error.message}`)));
pool.on("error", () => {}); // already logged by the line above

export async function createTable() {
  await pool.query(`CREATE TABLE IF NOT EXISTS dtm_barrier (
    gid VARCHAR(128) NOT NULL,
    branch_id VARCHAR(128) NOT NULL,
    op VARCHAR(45) NOT NULL,
    barrier_id VARCHAR(45) NOT NULL,
    trans_type VARCHAR(45) NOT NULL,
    reason VARCHAR(45) NOT NULL,
    answer TEXT NOT NULL,
    created_unix_s BIGINT NOT NULL,
    PRIMARY KEY (gid, branch_id, op, barrier_id)
  )`);
}

/** Runs `work(db)` for an action or a compensation, unless it must not run. Returns the response. */
export function handleCall(call, work, { actionDone = false, noRecord = null } = {}) {
  return transaction(async (db) => {
    // This waits for an action that is still running, and blocks one that has not arrived.
    if (call.op === "compensate") await insert(db, call, "action", "compensate");
    const isNew = await insert(db, call, call.op, call.op);
    const rows = await read(db, call);

    if (call.op === "action" && rows.compensate) throw new Refused("too late, after compensate");
    if (!isNew) {
      const { reason, answer } = rows[call.op];
      if (reason === "refused") throw new Refused(JSON.parse(answer));
      return { status: 200, body: JSON.parse(answer) };
    }
    if (call.op === "compensate" && !isDone(rows.action)) {
      const isRefused = noRecord && rows.action.reason === "refused";
      if (!actionDone || isRefused || noRecord === "skip-01") return { status: 200, body: null };
      // Without `noRecord`, an operator did the action by hand. With it, this database may have lost it.
      if (noRecord && noRecord !== "run-01") throw new Refused("unrecorded action (question 01)");
    }
    if (call.op === "action" && actionDone) throw new Refused("the barrier has no record of this action");

    await db.query("SAVEPOINT work");
    try {
      const result = (await work(db)) ?? null;
      await update(db, call, call.op, result);
      return { status: 200, body: result };
    } catch (error) {
      // The coordinator retries a compensation or a message until it succeeds, so record no refusal.
      const isFinal = error instanceof Refused && call.op === "action" && call.trans_type !== "msg";
      if (!isFinal) throw error;
      await db.query("ROLLBACK TO SAVEPOINT work");
      await update(db, call, "refused", error.message);
      return { status: 409, body: { message: error.message } };
    }
  });
}

/** Commits `work(db)` as the local transaction of the message `gid`, unless an earlier attempt has. */
export function commitForMessage(gid, work) {
  const call = senderOf(gid);
  return transaction(async (db) => {
    if (await insert(db, call, "msg", "msg")) await work(db);
    else if (!isDone((await read(db, call)).msg)) throw new Refused("the message has already failed");
  });
}

/** Returns whether the local transaction of the message `gid` has committed. If not, it never will. */
export function checkBack(gid) {
  const call = senderOf(gid);
  return transaction(async (db) => {
    // This waits for a sender that is still running, and blocks one that has not begun.
    await insert(db, call, "msg", "rollback");
    return isDone((await read(db, call)).msg);
  });
}

const senderOf = (gid) => ({ gid, branch_id: "00", op: "msg", trans_type: "msg" });
const isDone = (row) => row !== undefined && row.reason === row.op;

/** Runs `statements(db)` in one transaction, which commits unless they throw. */
async function transaction(statements) {
  const db = await pool.connect();
  let isBroken = false;
  try {
    await db.query("BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL lock_timeout = '5s'");
    const result = await statements(db);
    // If the work has caught a database error, PostgreSQL turns COMMIT into ROLLBACK, and reports no error.
    const { command } = await db.query("COMMIT");
    if (command !== "COMMIT") throw new Error("the transaction was rolled back after a failed statement");
    return result;
  } catch (error) {
    await db.query("ROLLBACK").catch(() => (isBroken = true));
    throw error;
  } finally {
    db.release(isBroken);
  }
}

/** Inserts the row `op` of the call's branch, and returns whether it is new. */
async function insert(db, call, op, reason) {
  const { rowCount } = await db.query(
    `INSERT INTO dtm_barrier (gid, branch_id, op, barrier_id, trans_type, reason, answer, created_unix_s)
     VALUES ($1, $2, $3, '01', $4, $5, 'null', $6) ON CONFLICT DO NOTHING`,
    [call.gid, call.branch_id, op, call.trans_type, reason, Math.floor(Date.now() / 1000)],
  );
  return rowCount === 1;
}

/** Returns the rows of the call's branch, by their `op`. */
async function read(db, call) {
  const { rows } = await db.query(
    "SELECT op, reason, answer FROM dtm_barrier WHERE gid = $1 AND branch_id = $2 AND barrier_id = '01'",
    [call.gid, call.branch_id],
  );
  return Object.fromEntries(rows.map((row) => [row.op, row]));
}

/** Records the outcome in the call's own row. */
async function update(db, call, reason, answer) {
  await db.query(
    `UPDATE dtm_barrier SET reason = $4, answer = $5
     WHERE gid = $1 AND branch_id = $2 AND op = $3 AND barrier_id = '01'`,
    [call.gid, call.branch_id, call.op, reason, JSON.stringify(answer)],
  );
}
