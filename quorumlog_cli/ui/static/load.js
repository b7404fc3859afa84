// The background load, and the check of its history.

import { $, badge, counted, make, minor, say, urgent } from "./dom.js";
import { t, word } from "./language.js";
import { statusArea } from "./parts.js";
import { call } from "./server.js";

const TONES = { linearizable: "good", violated: "bad", undecided: "warn" };

const showResult = statusArea("verdict");

let isRunning = false;

export function showLoad({ is_running: runs, calls, writes }) {
  isRunning = runs;
  say("load", runs ? t("Stop", "停止") : t("Start", "开始"));
  $("check").disabled = !calls;
  const outcomes = Object.entries(writes).map(([outcome, count]) => `${count.toLocaleString()} ${word(outcome)}`);
  const purpose = t("Clients at every node write and read keys under ui-load/, and record the answers.", "客户端在每个节点上读写 ui-load/ 下的键，并记录响应。");
  const counts = t(`${counted(calls, "call")}. Writes: ${outcomes.join(", ") || "none yet"}.`, `${calls} 次调用。写入：${outcomes.join("，") || "暂无"}。`);
  say("load-state", calls ? counts : purpose);
}

const showError = (error) => showResult(() => [urgent(error.message)]);

function showVerdict({ verdict, calls, detail }) {
  showResult(() => [
    badge(TONES[verdict], word(verdict)),
    t(` ${counted(calls, "call")} checked`, ` 已检查 ${calls} 次调用`),
    detail && make("pre", {}, detail),
  ]);
}

$("load").onclick = () => {
  if (!isRunning) showResult(() => []);
  call("load", { is_on: !isRunning }).catch(showError);
};
$("check").onclick = () => {
  showResult(() => [minor(t("Checking…", "检查中……"))]);
  call("check").then(showVerdict, showError);
};
