// Runs a scenario, one step for each click. The server prepares the cluster, and cleans up: see scenario.py.

import { $, fill, make, minor, say, urgent } from "./dom.js";
import { onLanguage, PageError, t } from "./language.js";
import { recall, remember } from "./memory.js";
import { onOwnAction } from "./parts.js";
import { SCENARIOS } from "./scenarios.js";
import { call, NoAnswer } from "./server.js";
import { Stage } from "./stage.js";
import { showPresent } from "./timeline.js";

// What stands in place of the guide.
const INTRODUCTIONS = {
  first: [
    "New here? Click “The leader dies” above, and then Next. Or try it yourself: Put writes a key, and the Logs show how the leader copies it to the other nodes. Then Kill another node, and put again.",
    "第一次使用？点击上方的“leader 宕机”，再点“下一步”。也可以自己试试：“写入”一个键，在“日志”里看 leader 怎样把它复制给其他节点；然后“杀掉”另一个节点，再写一次。",
  ],
  closed: ["The tour has ended. Its faults are undone, and the ack policy is as before.", "导览已结束。它的故障已经撤销，确认策略也已恢复。"],
  reloaded: ["The reload has ended the tour. Its faults are undone, and the ack policy is as before.", "刷新页面结束了导览。它的故障已经撤销，确认策略也已恢复。"],
  cleaning: [
    "Cleaning up after the tour: restarting nodes, healing the network and restoring the ack policy. Your own faults and puts wait for that.",
    "正在清理导览：重启节点、恢复网络和确认策略。你自己的故障和写入会等清理结束后再执行。",
  ],
};

let shown = null; // a run of a scenario
let introduction = "first";
let isServerCleaningUp = false;

export function showCleanup(isCleaningUp) {
  isServerCleaningUp = isCleaningUp;
  showIntroduction();
}

function showIntroduction() {
  $("introduction").hidden = Boolean(shown);
  say("introduction", t(...INTRODUCTIONS[isServerCleaningUp ? "cleaning" : introduction]));
}

function show() {
  const button = ([name, { title }]) => make("button", { type: "button", "data-scenario": name, "aria-pressed": name === shown?.name }, t(title.en, title.zh));
  fill("scenarios", ...Object.entries(SCENARIOS).map(button));
  showIntroduction();
  $("guide").hidden = !shown;
  if (!shown) return;
  const { text, error, hadPolicy, isBusy, isOver } = shown;
  const busy = t("Running…", "执行中……");
  const note = hadPolicy && !isOver ? minor(t(" Your own ack policy is off until the scenario ends.", "你原来的确认策略暂时关闭，场景结束后恢复。")) : "";
  fill("guide-text", error ? urgent(t("The scenario has stopped: ", "场景已中止："), error.message) : text ? t(text.en, text.zh) : busy, note);
  say("guide-next", isBusy ? busy : t("Next", "下一步"));
  $("guide-next").ariaDisabled = isBusy; // a disabled button would lose the focus
  if (isOver && document.activeElement === $("guide-next")) $("guide-close").focus();
  $("guide-next").hidden = isOver;
}

/** Run `action`, which returns the next text as a generator does. The last text is shown after the cleanup. */
async function perform(run, action) {
  run.isBusy = true;
  show();
  showPresent();
  const { value, done, error } = await action().catch((error) => ({ done: true, error }));
  if (run.stage.isClosed) return;
  if (done) run.error = (await end(run)) ?? error;
  Object.assign(run, { text: value, isOver: done, isBusy: false });
  if (run === shown) showPresent(); // of which the text speaks
  show();
}

/** Have the server undo the scenario's changes. Return the error if that fails. */
function end({ stage }) {
  stage.isClosed = true;
  return call("scenario/end", { id: stage.id }, { keepalive: true }).then(
    () => forget(stage),
    (error) => error,
  );
}

/** The tab remembers a scenario until the server has said that it is over. */
function forget({ id }) {
  if (recall("scenario") === id) remember("scenario", null);
}

async function begin(run) {
  const { nodes } = await run.stage.look();
  if (run.stage.isClosed) return {};
  if (nodes.filter((node) => node.is_voter).length < 3) throw new PageError("It needs at least three voters.", "至少需要三个投票节点。");
  remember("scenario", run.stage.id);
  ({ had_policy: run.hadPolicy } = await call("scenario/begin", { id: run.stage.id }));
  keepLease(run);
  return run.steps.next();
}

/** The server paces this loop. */
async function keepLease(run) {
  let isRunning = true;
  while (isRunning && !run.stage.isClosed) ({ is_running: isRunning } = await call("scenario/renew", { id: run.stage.id }).catch(() => ({})));
  if (run.stage.isClosed) return;
  if (isRunning === false) forget(run.stage);
  run.stage.isClosed = true;
  const error = new PageError("Another page has started one, or this page has lost its connection.", "另一个页面开始了新的场景，或者本页面的连接已断开。");
  Object.assign(run, { error, isOver: true, isBusy: false });
  show();
}

/** Close at once, even during a step. The guide comes back only if the server could not clean up. */
async function close() {
  const run = shown;
  shown = null;
  introduction = run.stage.isClosed ? "first" : "cleaning";
  showPresent();
  show();
  document.querySelector(`[data-scenario=${run.name}]`).focus();
  if (run.stage.isClosed) return;
  const error = await end(run);
  if (introduction === "cleaning") introduction = error ? "first" : "closed";
  showIntroduction();
  if (!error || error instanceof NoAnswer || shown) return; // the page's alert says that nobody answers
  shown = Object.assign(run, { error, isOver: true, isBusy: false });
  show();
}

$("scenarios").onclick = ({ target }) => {
  const name = target.dataset.scenario;
  if (!name) return;
  if (shown && !shown.stage.isClosed) end(shown); // if that fails, the next one begins with another try
  const stage = new Stage();
  const run = (shown = { name, stage, steps: SCENARIOS[name].steps(stage), isOver: false });
  perform(run, () => begin(run));
  $("guide-next").focus();
};
$("guide-next").onclick = () => {
  if (!shown.isBusy) perform(shown, () => shown.steps.next());
};
$("guide-close").onclick = close;
addEventListener("pagehide", () => {
  if (shown && !shown.stage.isClosed) end(shown); // if this request is lost, the lease runs out
});

/** End the scenario of the page before a reload, which may not have got to that, or not have seen the answer. */
async function endReloaded(id) {
  introduction = "cleaning";
  const error = await end({ stage: { id } });
  if (introduction === "cleaning") introduction = error ? "first" : "reloaded";
  showIntroduction();
}

if (recall("scenario")) endReloaded(recall("scenario"));
onOwnAction(() => (introduction = "first"));
onLanguage(show);
