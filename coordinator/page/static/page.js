// The page of a coordinator: a client of its /v1/ API.
//
// The URL fragment selects the view: #tx=ID shows one transaction, anything else the overview with those filters.
// User data (ids, URLs, tags, reasons) is only ever inserted as text nodes.

const REFRESH_MS = 5000;
const ANSWER_MS_MAX = 15000;
const PAGE = 50;
const FEW = 10; // keeps a list short enough that the sections below it stay visible

const COMPENSATIONS = ["compensate", "cancel", "rollback"];

const STATUSES = {
  prepared: ["…", "begun, and not decided yet"],
  submitted: ["→", "going forward"],
  aborting: ["←", "being rolled back"],
  succeed: ["✓", "everything was done"],
  failed: ["✕", "nothing more will be done"],
};

// How an attempt ended: its sign, and the class of its colour.
const RESULTS = {
  done: ["✓", "done"],
  refused: ["✕", "refused"],
  ongoing: ["…", "ongoing"],
  timeout: ["!", "failing"],
  unreachable: ["!", "failing"],
  "bad answer": ["!", "failing"],
  forbidden: ["✕", "refused"],
  lost: ["?", "lost"],
};
const LEGEND = {
  done: ["✓", "done"],
  refused: ["✕", "refused"],
  ongoing: ["…", "participant still busy"],
  failing: ["!", "timeout or error"],
  lost: ["?", "outcome unknown: its node stopped"],
  next: ["↻", "next attempt"],
};

const $ = (id) => document.getElementById(id);

/** Make an element. Strings among the children become text. */
function make(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children.filter((child) => child !== ""));
  return element;
}

/** Replace the children of an element, unless they are the same: that keeps the selection and the focus. */
function fill(id, ...children) {
  const old = $(id);
  const fresh = old.cloneNode(false);
  fresh.append(...children);
  if (old.isEqualNode(fresh)) return;
  const nameOf = (element) => element.getAttribute("href") ?? element.getAttribute("aria-label");
  const focused = old.contains(document.activeElement) ? nameOf(document.activeElement) : null;
  old.replaceChildren(...fresh.childNodes);
  if (focused) [...old.querySelectorAll("a, button")].find((each) => nameOf(each) === focused)?.focus();
}

function say(id, text) {
  if ($(id).textContent !== text) $(id).textContent = text;
}

// --- the API -----------------------------------------------------------------------------------------------

let token = "";
let tokenAsked = null;
let now = Date.now(); // the coordinator's time at its last answer

class Declined extends Error {}

/** Ask the API. Throws an Error with a user-facing message. */
async function ask(path, method = "GET") {
  for (;;) {
    const sent = token;
    const headers = sent ? { Authorization: `Bearer ${sent}` } : {};
    let answer;
    let body;
    try {
      answer = await fetch(path, { method, headers, signal: AbortSignal.timeout(ANSWER_MS_MAX) });
      body = await answer.json();
    } catch {
      throw new Error(`This node does not answer.${method === "GET" ? "" : " Check the transaction before you retry."}`);
    }
    now = Date.parse(answer.headers.get("Date")) || Date.now();
    if (answer.ok) return body;
    if (answer.status !== 401) throw new Error(body.error);
    if (sent === token) await askToken(sent ? "This token is invalid." : "This node requires a token.");
  }
}

/** Several requests may want a token at once; one question is enough. */
function askToken(why) {
  const asked = { title: "Token", text: [make("p", {}, why)], yes: "Continue", wantsToken: true };
  tokenAsked ??= question(asked).finally(() => {
    tokenAsked = null;
  });
  return tokenAsked;
}

/** Settles once the last dialog's close event has been handled, which is some time after it has closed. */
let dialogSettled = Promise.resolve();

/** Show a confirmation dialog. Throws Declined if the answer is no. */
async function question({ title, text, yes, wantsToken = false }) {
  const dialog = $("question");
  if (!dialog.open) await dialogSettled;
  // Otherwise, submitting a token would also confirm the question that was open before.
  if (dialog.open) throw new Error("Answer the other question first.");
  say("question-title", title);
  say("question-yes", yes);
  $("question-text").replaceChildren(...text);
  $("question-yes").className = wantsToken ? "" : "danger";
  $("token-label").hidden = !wantsToken;
  dialog.returnValue = "";
  dialog.showModal();
  (wantsToken ? $("token") : $("question-no")).focus();
  const answer = new Promise((resolve, reject) => {
    const close = () => {
      if (wantsToken && dialog.returnValue) token = $("token").value.trim();
      $("token").value = "";
      if (dialog.returnValue) resolve();
      else reject(new Declined("You need a token to see anything. Reload the page to enter one."));
    };
    dialog.addEventListener("close", close, { once: true });
  });
  dialogSettled = answer.catch(() => {});
  return answer;
}

// --- words -------------------------------------------------------------------------------------------------

function duration(ms) {
  if (ms < 1000) return `${Math.max(Math.round(ms), 0)} ms`;
  if (ms < 10_000) return `${Math.round(ms / 100) / 10} s`;
  const seconds = Math.round(ms / 1000);
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 86_400) return `${Math.floor(seconds / 3600)} h ${Math.floor((seconds % 3600) / 60)} min`;
  return `${Math.floor(seconds / 86_400)} d ${Math.floor((seconds % 86_400) / 3600)} h`;
}

const ago = (time) => `${duration(Math.max(Math.round((now - Date.parse(time)) / 1000), 0) * 1000)} ago`;

function until(time) {
  const left = Date.parse(time) - now;
  return left > 0 ? `in ${duration(Math.ceil(left / 1000) * 1000)}` : "now";
}

function clock(time, withMs = false) {
  const date = new Date(time);
  const text = date.toTimeString().slice(0, 8);
  const isToday = date.toDateString() === new Date(now).toDateString();
  const ms = withMs ? `.${String(date.getMilliseconds()).padStart(3, "0")}` : "";
  return `${isToday ? "" : `${date.toLocaleDateString()} `}${text}${ms}`;
}

const isOver = (transaction) => ["succeed", "failed"].includes(transaction.status);
const stepName = ({ branch, op }) => `${branch}/${op}`;

/** Say what is wrong with a participant, or with a single route of it; "" if nothing is. */
function problem({ failing_since: since, reason, is_open: isOpen, running, limit: most }) {
  if (since) return `has been failing for ${duration(now - Date.parse(since))}: ${reason}`;
  // `is_open` means "open for calls". It is false while the circuit breaker is open.
  if (!isOpen) return "circuit breaker open";
  return running >= most ? "at its concurrency limit" : "";
}

/** Say for which participant a transaction waits, and why; "" if it waits for none. */
function holdUp({ waits_for: participant }) {
  if (!participant) return "";
  const busy = `is busy, with ${participant.waiting} queued`;
  return `waits for ${participant.address}, which ${participant.failing_since ? problem(participant) : busy}`;
}

/** Say what an operator can do about a transaction that needs attention. */
function whatToDo({ waits_for: participant, calls, runs_in: runsIn }) {
  if (runsIn?.waits_for === "operator") return "“Retry now” retries the step, and “Roll back” compensates the others.";
  if (runsIn?.waits_for === "lock") return "Roll back one of the workflows that wait for each other.";
  if (runsIn) return `Repair the service ${runsIn.service}. “Retry now” then retries at once.`;
  const failing = calls.filter((call) => call.failures).sort((a, b) => b.failures - a.failures);
  if (failing.some((call) => call.last_result === "forbidden")) {
    return `Start all nodes with a --participant-allow rule for ${baseOf(failing[0].url)}.`;
  }
  const url = participant?.failing_since ? participant.address : failing[0]?.url;
  return `Repair ${url ? baseOf(url) : "the participant"}. Once it works, “Retry now” skips the backoff.`;
}

/** Say what happens next. Works without `calls`, as in a list. */
function nextEvent(transaction) {
  if (isOver(transaction)) return `ended ${ago(transaction.finished)}`;
  if (transaction.runs_in) {
    const { service, process, waits_for: need, blocked_by: ahead } = transaction.runs_in;
    if (need === "operator") return "waits for an operator";
    if (need === "turn") return "queued behind the concurrency or rate limit of its function";
    if (need === "lock") return `waits for a lock, behind ${ahead.join(", ")}`;
    if (need === "wait") return "suspended until its timer, event, message or child wakes it";
    return process ? `runs in worker ${process} of ${service}` : `resumes when a worker of ${service} can run it`;
  }
  const open = (transaction.calls ?? []).filter((call) => call.status === "prepared");
  const running = open.filter((call) => call.running);
  if (running.length) return `waits for the answer of ${running.map(stepName).join(", ")}`;
  const waiting = open.filter((call) => call.next_attempt);
  const participant = transaction.waits_for;
  if (participant && !waiting.some((call) => Date.parse(call.next_attempt) > now)) {
    if (!participant.failing_since) return "continues when it leaves the queue";
    return `continues when the participant recovers; its circuit breaker allows a probe ${until(participant.paused_until)}`;
  }
  if (waiting.length) {
    const first = waiting.reduce((a, b) => (Date.parse(b.next_attempt) < Date.parse(a.next_attempt) ? b : a));
    return `${first.attempts ? "retries" : "calls"} ${stepName(first)} ${until(first.next_attempt)}`;
  }
  if (transaction.type === "workflow") {
    const again = transaction.next_attempt ? `, which is called back ${until(transaction.next_attempt)}` : "";
    return `runs in its service${again}`;
  }
  if (transaction.status === "prepared") {
    const limit = transaction.next_attempt ? `, until ${clock(transaction.next_attempt)}` : "";
    return `waits for its initiator to submit or abort${limit}`;
  }
  return `continues ${transaction.next_attempt ? until(transaction.next_attempt) : "now"}`;
}

/** Say what is known of one step. */
function stepState(call, transaction) {
  if (call.status === "succeed") return "done";
  // It was refused, or abandoned for its fallback.
  if (call.status === "failed") return call.last_result === "refused" ? "refused" : `given up: ${call.last_result}`;
  if (call.running) return "called, no answer yet";
  if (!call.attempts) return isOver(transaction) ? "never called" : "not called yet";
  if (isOver(transaction)) return `given up: ${call.last_result}`;
  return call.failures ? `${call.last_result}, ${call.failures} in a row` : call.last_result;
}

/** Omit the calls that were not made and, as things stand, never will be, and the empty compensation of a
 * step that has none. */
function relevantCalls(transaction) {
  const goesBack = ["aborting", "failed"].includes(transaction.status);
  const isWorkflow = transaction.type === "workflow"; // its steps run in a worker, and need no URL
  return transaction.calls
    .filter((call) => call.attempts || call.status !== "prepared" || COMPENSATIONS.includes(call.op) === goesBack)
    .filter((call) => call.url || isWorkflow || !COMPENSATIONS.includes(call.op));
}

// --- the overview ------------------------------------------------------------------------------------------

let limit = PAGE;

const given = () => new URLSearchParams(location.hash.slice(1));
const filterFields = () => [...$("filters").elements].filter((field) => field.name);

function statusBadge({ status }) {
  const sign = make("span", { "aria-hidden": "true" }, STATUSES[status]?.[0] ?? "?");
  return make("span", { class: `status ${status}` }, sign, ` ${status}`);
}

function transactionItem(transaction) {
  const { gid, type, created, attention, rollback_reason: reason } = transaction;
  return make(
    "li",
    {},
    make("a", { href: `#${new URLSearchParams({ tx: gid })}` }, gid),
    statusBadge(transaction),
    make("span", { class: "minor" }, `${type}, begun ${ago(created)}`),
    attention
      ? make("span", { class: "urgent" }, attention)
      : make("span", {}, [holdUp(transaction) || nextEvent(transaction), reason].filter(Boolean).join(": ")),
  );
}

const baseOf = (address) => address.split("/", 3).join("/");

function participantItem(participant) {
  const { address, running, limit: most, waiting, failing_since: since, paused_until: pausedUntil } = participant;
  const base = baseOf(address);
  const path = address.slice(base.length); // of a single route
  const facts = [problem(participant) || "works", `${running} of ${most} concurrent calls`];
  if (since) facts[1] = `next probe ${until(pausedUntil)}`;
  if (waiting) facts.push(`${waiting} transactions queued`);
  const name = path ? [make("strong", {}, path), ` of ${base}`] : [base];
  return make("li", {}, make("span", {}, ...name), make("span", { class: since ? "urgent" : "minor" }, facts.join(", ")));
}

/** Return all participants that fail, and some of the others. Leave out routes that only wait for their address. */
function notable(participants) {
  const failing = new Set(participants.filter((each) => each.failing_since).map((each) => each.address));
  const isHeldUp = ({ address }) => !failing.has(address) && failing.has(baseOf(address));
  return participants.filter((each) => !isHeldUp(each)).slice(0, Math.max(FEW, failing.size));
}

function fillList(id, items, otherwise) {
  fill(id, ...(items.length ? items : [make("li", { class: "minor" }, otherwise)]));
}

/** Return the list item of a schedule. Its link leads to the workflows that it has started. */
function scheduleItem({ name, service, workflow, cron, zone, next, paused_by: by }) {
  const change = (how, text, attributes = {}) => {
    const button = make("button", { type: "button", "aria-label": `${text} ${name}`, ...attributes }, text);
    button.onclick = () => act(() => changeSchedule(name, how));
    return button;
  };
  return make(
    "li",
    {},
    make("a", { href: `#${new URLSearchParams({ tag: name })}` }, name),
    make("span", { class: "minor" }, `${workflow} of ${service}, ${cron} (${zone})`),
    make("span", { class: next ? "" : "urgent" }, next ? `starts ${until(next)}` : `paused by ${by}`),
    make("span", { class: "actions" }, next ? change("pause", "Pause") : change("resume", "Resume"), change("remove", "Remove", { class: "danger" })),
  );
}

async function changeSchedule(name, how) {
  if (how === "remove") {
    const meaning = "It starts no more workflows. A service whose code still defines it creates it again when it starts.";
    await question({ title: `Remove the schedule ${name}?`, text: [make("p", {}, meaning)], yes: "Remove" });
  }
  showSchedules(await ask(`/v1/schedules/${encodeURIComponent(name)}/${how}`, "POST"));
  return { pause: `${name} is paused.`, resume: `${name} was resumed.`, remove: `${name} was removed.` }[how];
}

function showSchedules({ schedules }) {
  $("schedules-section").hidden = !schedules.length;
  fill("schedules", ...schedules.map(scheduleItem));
}

/** Fetch the overview, and return a function that renders it. */
async function loadOverview() {
  const query = new URLSearchParams({ limit });
  for (const { name } of filterFields()) if (given().get(name)) query.set(name, given().get(name));
  const [cluster, urgent, found, scheduled] = await Promise.all([
    ask("/v1/status"),
    ask(`/v1/transactions?attention=true&order=oldest&limit=${FEW}`),
    ask(`/v1/transactions?${query}`),
    ask("/v1/schedules"),
  ]);
  return () => {
    showCluster(cluster);
    const items = urgent.transactions.map(transactionItem);
    const others = cluster.attention - items.length;
    if (urgent.next_cursor) items.push(make("li", {}, make("a", { href: "#attention=true" }, `and ${others} more`)));
    fillList("attention", items, "No transaction needs attention.");
    fillList("found", found.transactions.map(transactionItem), "No transaction matches.");
    showSchedules(scheduled);
    fillList("participants", notable(cluster.participants).map(participantItem), "No participant was called recently.");
    $("more").hidden = !found.next_cursor;
    document.title = cluster.attention ? `(${cluster.attention}) Transactions` : "Transactions";
  };
}

function showCluster({ node, executors, unfinished, attention, is_paused: isPaused }) {
  const parts = [`${unfinished} unfinished`, `${attention} in need of attention`, `this is node ${node}`];
  if (executors.length) parts.push(`executors: ${executors.join(", ")}`);
  say("cluster", parts.join(" · "));
  let warning = "";
  if (isPaused) warning = "Paused after a restore. To continue, run `quorumlog tx resume`.";
  else if (!executors.length && unfinished) warning = "No node executes transactions. One will when the cluster has a leader.";
  say("warning", warning);
}

// --- one transaction ---------------------------------------------------------------------------------------

const pathOf = (gid) => `/v1/transactions/${encodeURIComponent(gid)}`;

/** Fetch a transaction, and return a function that renders it. */
async function loadTransaction(gid) {
  const [transaction, cluster] = await Promise.all([ask(pathOf(gid)), ask("/v1/status")]);
  return () => {
    showCluster(cluster);
    showTransaction(transaction);
  };
}

function showTransaction(transaction) {
  const { gid, timeline } = transaction;
  document.title = `${gid} - Transactions`;
  say("gid", gid);
  showSummary(transaction);
  showActions(transaction);
  showLanes(transaction);
  const steps = relevantCalls(transaction).map((call) => [
    stepName(call),
    stepState(call, transaction),
    `${call.attempts}`,
    call.url,
  ]);
  fillTable("steps", ["Step", "State", "Attempts", "URL"], steps);
  fillTable("attempts", ["Time", "Step", "Result", "Took", "Node", "Detail"], timeline.map(attemptCells));
}

function showSummary(transaction) {
  const { status, stopped, attention, rollback_reason: reason, type, created, finished, tags } = transaction;
  const meaning = stopped ? "stopped by an operator, nothing was compensated" : STATUSES[status]?.[1];
  const { locks = [], blocked_by: ahead = [], blocks = [] } = transaction.runs_in ?? {};
  const facts = [
    ["Status", make("span", {}, statusBadge(transaction), `: ${meaning}`)],
    ["Attention", attention && make("span", { class: "urgent" }, attention)],
    ["Waits for", !attention.includes(transaction.waits_for?.address) && holdUp(transaction).replace("waits for ", "")],
    [ahead.length ? "Wants lock" : "Holds lock", locks.join(", ")],
    ["Blocks", blocks.join(", ")],
    ["What to do", attention && whatToDo(transaction)],
    ["Next", isOver(transaction) ? "" : nextEvent(transaction)],
    ["Reason", reason],
    ["Type", type],
    ["Begun", `${clock(created)}, ${ago(created)}`],
    ["Ended", finished && `${clock(finished)}, ${ago(finished)}`],
    ["Tags", tags.join("  ")],
  ];
  const known = facts.filter(([, value]) => value);
  fill("summary", ...known.flatMap(([name, value]) => [make("dt", {}, name), make("dd", {}, value)]));
}

/** The ARIA roles keep it a table for screen readers when the style sheet changes its layout. */
function fillTable(id, names, rows) {
  const row = (tag, role, texts) => {
    const cells = texts.map((text) => make(tag, { role }, text));
    return make("tr", { role: "row" }, ...cells);
  };
  fill(
    id,
    make("thead", { role: "rowgroup" }, row("th", "columnheader", names)),
    make("tbody", { role: "rowgroup" }, ...rows.map((texts) => row("td", "cell", texts))),
  );
}

function attemptCells(entry) {
  const time = clock(entry.started, true);
  if (!entry.branch) return [time, "operator", entry.op, "", entry.node, entry.detail];
  const detail = entry.detail || (entry.status_code ? `HTTP ${entry.status_code}` : "");
  return [time, stepName(entry), entry.result, duration(entry.duration_ms), entry.node, detail];
}

function showActions(transaction) {
  $("actions").hidden = isOver(transaction);
  $("retry").onclick = () => act(() => retry(transaction));
  $("repair").hidden = !waitingCalls(transaction).length;
  $("repair").onclick = () => act(() => repair(transaction));
  $("rollback").hidden = transaction.status === "aborting";
  $("rollback").onclick = () => act(() => rollBack(transaction));
  $("stop").onclick = () => act(() => stop(transaction));
}

/** Run the action of a button, and show its result or its error. */
async function act(action) {
  say("notice", "");
  try {
    say("notice", await action());
  } catch (error) {
    if (!(error instanceof Declined)) say("notice", error.message);
  }
}

/** Ask for a confirmation and a reason, and then change the transaction. */
async function intervene({ gid }, name, { title, text, yes }) {
  const reason = make("input", { name: "reason", autocomplete: "off" });
  await question({ title, text: [...text, make("label", {}, "Reason ", reason)], yes });
  showTransaction(await ask(`${pathOf(gid)}/${name}?${new URLSearchParams({ reason: reason.value })}`, "POST"));
}

async function retry(transaction) {
  const { gid } = transaction;
  const meaning = "Failed calls are retried now, without waiting for their backoff.";
  await intervene(transaction, "retry", { title: `Retry ${gid}?`, text: [make("p", {}, meaning)], yes: "Retry now" });
  return `${gid} is being retried.`;
}

const REPAIRS = {
  done: "mark it as done by hand; a rollback compensates it",
  skip: "skip it as not needed; a rollback does not compensate it",
  redirect: "send it to another URL",
};

/** Return the calls that have failed, and are waiting for their next attempt. */
function waitingCalls(transaction) {
  const isOpen = (call) => call.status === "prepared" && call.attempts && !call.running;
  return isOver(transaction) ? [] : relevantCalls(transaction).filter(isOpen);
}

async function repair(transaction) {
  const choose = (name, choices) =>
    make("select", { name }, ...choices.map(([value, text]) => make("option", { value }, text)));
  const step = choose("step", waitingCalls(transaction).map((call) => [stepName(call), `${stepName(call)}: ${call.url}`]));
  const how = choose("how", Object.entries(REPAIRS));
  const url = make("input", { name: "url", autocomplete: "off", spellcheck: "false" });
  const reason = make("input", { name: "reason", autocomplete: "off", required: "" });
  const fields = { "Step ": step, "Repair ": how, "New URL ": url, "Reason ": reason };
  const text = Object.entries(fields).map(([name, field]) => make("label", {}, name, field));
  text[2].hidden = true;
  how.onchange = () => (text[2].hidden = how.value !== "redirect");
  await question({ title: `Repair a step of ${transaction.gid}`, text, yes: "Repair" });
  const query = new URLSearchParams({ step: step.value, reason: reason.value });
  if (how.value === "redirect") query.set("url", url.value);
  showTransaction(await ask(`${pathOf(transaction.gid)}/${how.value}?${query}`, "POST"));
  return `${step.value}: ${REPAIRS[how.value]}.`;
}

/** Return the compensations of the steps that may have taken effect. */
function compensations({ type, calls }) {
  const begun = calls.filter((call) => !COMPENSATIONS.includes(call.op) && (call.attempts || call.status === "succeed"));
  const branches = new Set(begun.map((call) => call.branch));
  return calls.filter((call) => COMPENSATIONS.includes(call.op) && (["tcc", "xa"].includes(type) || branches.has(call.branch)));
}

async function rollBack(transaction) {
  const { gid, irreversible } = transaction;
  if (irreversible) return `${gid} cannot be rolled back: ${irreversible}.`;
  const calls = compensations(transaction);
  const meaning = calls.length ? "It is rolled back now, and ends as failed. These compensations are called:" : "It ends as failed. There is nothing to compensate.";
  const items = calls.map((call) => make("li", {}, `${stepName(call)}: ${call.url || "none, this step has no compensation"}`));
  const text = [make("p", {}, meaning), make("ul", {}, ...items)];
  await intervene(transaction, "rollback", { title: `Roll back ${gid}?`, text, yes: "Roll back" });
  return `${gid} is being rolled back.`;
}

async function stop(transaction) {
  const { gid } = transaction;
  const meaning =
    "It ends as failed. Nothing more is called, and nothing is compensated: " +
    "what was done stays as it is, and somebody has to clean it up by hand.";
  const done = relevantCalls(transaction).filter((call) => call.status === "succeed");
  const items = done.map((call) => make("li", {}, `${stepName(call)} was done: ${call.url}`));
  const text = [make("p", {}, meaning), make("ul", {}, ...items)];
  await intervene(transaction, "stop", { title: `Stop ${gid} permanently?`, text, yes: "Force stop" });
  return `${gid} was stopped.`;
}

// --- the timeline as a picture: a lane for each step, a bar for each attempt -------------------------------

const FLAG_PX = 120;

/** Return the marks of the chart, each with its lane, time, style and text. */
function makeMarks(transaction) {
  const { timeline, calls } = transaction;
  const marks = [];
  // Placed a moment earlier, so that the label widens the gap before a call, and not the call's bar.
  const flag = (time, text) => {
    marks.push({ lane: "", start: time - 1, end: time - 1, kind: "flag", text, title: text });
  };
  let epoch = null;
  for (const entry of timeline) {
    const start = Date.parse(entry.started);
    if (!entry.branch) {
      flag(start, `operator: ${entry.op}`);
      continue;
    }
    if (epoch !== null && epoch !== entry.epoch) flag(start, `${entry.node} took over`);
    epoch = entry.epoch;
    const [text, kind] = RESULTS[entry.result] ?? RESULTS.lost;
    const end = start + Math.max(entry.duration_ms, 1);
    const title = `${clock(entry.started)}, ${duration(entry.duration_ms)}: ${entry.result}`;
    marks.push({ lane: stepName(entry), start, end, kind, text, title });
  }
  for (const call of isOver(transaction) ? [] : calls.filter((each) => each.next_attempt)) {
    const start = Math.max(Date.parse(call.next_attempt), now);
    const title = `next attempt ${until(call.next_attempt)}`;
    marks.push({ lane: stepName(call), start, end: start + 1, kind: "next", text: "↻", title });
  }
  return marks;
}

/** Map each time to a position in pixels. Both milliseconds and hours must be visible, so the width of an
 * interval is logarithmic in its length. */
function makeScale(marks) {
  const flags = new Set(marks.filter((mark) => mark.kind === "flag").map((mark) => mark.start));
  const times = [...new Set(marks.flatMap((mark) => [mark.start, mark.end]))].sort((a, b) => a - b);
  const positions = new Map();
  let position = 0;
  times.forEach((time, i) => {
    positions.set(time, position);
    const length = (times[i + 1] ?? time) - time;
    position += Math.max(18 + 12 * Math.log10(1 + length), flags.has(time) ? FLAG_PX : 0);
  });
  return { positions, width: position };
}

function showLanes(transaction) {
  const marks = makeMarks(transaction);
  const { positions, width } = makeScale(marks);
  const lanes = new Map(relevantCalls(transaction).map((call) => [stepName(call), []]));
  for (const mark of marks) {
    const bar = make("span", { class: `bar ${mark.kind}`, title: mark.title }, mark.text);
    bar.style.left = `${positions.get(mark.start)}px`;
    if (mark.end > mark.start) bar.style.width = `${positions.get(mark.end) - positions.get(mark.start) - 2}px`;
    if (!lanes.has(mark.lane)) lanes.set(mark.lane, []);
    lanes.get(mark.lane).push(bar);
  }
  const rows = [...lanes].map(([name, bars]) => {
    const track = make("span", { class: "track" }, ...bars);
    track.style.minWidth = `${width}px`;
    return make("div", { class: "lane" }, make("span", { class: "name", title: name }, name), track);
  });
  fill("lanes", ...rows);
  showLegend(new Set(marks.map((mark) => mark.kind)));
}

function showLegend(kinds) {
  const entries = Object.entries(LEGEND).filter(([kind]) => kinds.has(kind));
  const items = entries.map(([kind, [sign, meaning]]) =>
    make("span", {}, make("span", { class: `bar ${kind}` }, sign), ` ${meaning}`),
  );
  fill("legend", ...items, items.length ? "Short times are drawn larger than to scale." : "");
}

// --- what is shown, and when -------------------------------------------------------------------------------

let timer = 0;
let refreshes = 0;
let shownHash = null;

/** Load and render the view that the URL fragment selects, and schedule the next refresh. */
async function refresh() {
  clearTimeout(timer);
  refreshes += 1;
  const number = refreshes;
  const { hash } = location;
  const gid = given().get("tx");
  let show;
  try {
    show = await (gid === null ? loadOverview() : loadTransaction(gid));
  } catch (error) {
    if (number !== refreshes) return;
    say("warning", error.message);
    if (error instanceof Declined) return;
  }
  if (number !== refreshes) return; // a later refresh has superseded this one
  show?.();
  if (show && hash !== shownHash) enter(gid);
  if (show) shownHash = hash;
  timer = setTimeout(() => document.hidden || refresh(), REFRESH_MS);
}

/** Switch to another view, and scroll its timeline to the end. */
function enter(gid) {
  $("overview").hidden = gid !== null;
  $("transaction").hidden = gid === null;
  for (const field of filterFields()) field.value = given().get(field.name) ?? "";
  $("lanes").scrollLeft = $("lanes").scrollWidth;
  if (shownHash === null) return;
  say("notice", "");
  if (gid !== null) $("gid").focus();
}

$("filters").addEventListener("submit", (event) => {
  event.preventDefault();
  limit = PAGE;
  const wanted = [...new FormData(event.target)].filter(([, value]) => value);
  location.hash = new URLSearchParams(wanted);
});
$("more").addEventListener("click", () => {
  limit += PAGE;
  refresh();
});
document.addEventListener("visibilitychange", () => document.hidden || refresh());
addEventListener("hashchange", refresh);
refresh();
