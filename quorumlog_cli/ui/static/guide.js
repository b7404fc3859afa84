// Runs a scenario, one step for each click. The server prepares the cluster, and cleans up: see scenario.py.

import { $, fill, make, minor, say, urgent } from "./dom.js";
import { onLanguage, PageError, t } from "./language.js";
import { SCENARIOS } from "./scenarios.js";
import { asStepOf, call, observed } from "./server.js";

let run = null; // the scenario that is shown

function show() {
  const isBusy = Boolean(run?.isBusy);
  const button = ([name, { title }]) =>
    make("button", { type: "button", "data-scenario": name, "aria-pressed": name === run?.name, ...(isBusy && { disabled: "" }) }, t(title.en, title.zh));
  fill("scenarios", ...Object.entries(SCENARIOS).map(button));
  $("guide").hidden = !run;
  if (!run) return;
  const busy = t("Running…", "执行中……");
  const text = run.text ? t(run.text.en, run.text.zh) : busy;
  const note = run.hadPolicy && !run.isOver ? minor(t(" Your own ack policy is off until the scenario ends.", "你原来的确认策略暂时关闭，场景结束后恢复。")) : "";
  fill("guide-text", run.error ? urgent(t("The scenario has stopped: ", "场景已中止："), run.error.message) : text, note);
  say("guide-next", isBusy ? busy : t("Next", "下一步"));
  $("guide-next").disabled = $("guide-close").disabled = isBusy;
  $("guide-next").hidden = run.isOver;
}

/** Run `action`, which returns the next text as a generator does. The last text is shown after the cleanup. */
async function perform(action) {
  run.isBusy = true;
  show();
  const fail = (error) => {
    run.error = error;
    return { done: true };
  };
  const { value, done } = await action().catch(fail);
  if (done) await call("scenario/end", { id: run.id }).catch(fail);
  Object.assign(run, { text: value, isOver: done, isBusy: false });
  show();
}

const nextStep = () => asStepOf(run.id, () => run.steps.next());

async function begin() {
  const { nodes } = await observed("the cluster", "集群", (frame) => frame);
  if (nodes.filter((node) => node.is_voter).length < 3) throw new PageError("It needs at least three voters.", "至少需要三个投票节点。");
  ({ had_policy: run.hadPolicy } = await call("scenario/begin", { id: run.id }));
  keepLease(run);
  return nextStep();
}

/** The server paces this loop. If it does not answer, the page's alert says so. */
async function keepLease(own) {
  let isRunning = true;
  while (isRunning && own === run) ({ is_running: isRunning } = await call("scenario/renew", { id: own.id }).catch(() => ({})));
  if (own.isBusy || own.isOver) return;
  const error = new PageError("Another page has started one, or this page has lost its connection.", "另一个页面开始了新的场景，或者本页面的连接已断开。");
  Object.assign(own, { error, isOver: true });
  show();
}

$("scenarios").onclick = ({ target }) => {
  const name = target.dataset.scenario;
  if (!name) return;
  run = { id: crypto.randomUUID(), name, steps: SCENARIOS[name].steps(), isOver: false };
  perform(begin);
};
$("guide-next").onclick = () => perform(nextStep);
$("guide-close").onclick = async () => {
  if (!run.isOver) {
    await perform(() => run.steps.return());
    if (run.error) return;
  }
  run = null;
  show();
};
addEventListener("pagehide", () => {
  // If this request is lost, the lease runs out.
  if (run && !run.isOver) call("scenario/end", { id: run.id }, { keepalive: true }).catch(() => {});
});
onLanguage(show);
