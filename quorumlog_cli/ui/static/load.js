// The background load, and the check of its history.

import { $, badge, counted, fill, make, minor, say, urgent } from "./dom.js";
import { t, word } from "./language.js";
import { reload } from "./refresh.js";
import { call } from "./server.js";
import { showPresent } from "./timeline.js";

// A verdict: its tone, and its meaning in English and Chinese.
const VERDICTS = {
  linearizable: ["good", "One order of the calls explains all answers.", "存在一种调用顺序，能解释所有响应。"],
  violated: ["bad", "No order of the calls explains the answers, unless another client has written these keys.", "任何调用顺序都无法解释这些响应，除非有其他客户端写过这些键。"],
  undecided: ["warn", "The search for an order took too long, so nothing is known.", "搜索调用顺序耗时过长，没有得出结论。"],
  "nothing to check": ["idle", "No linearizable read of the load has been answered.", "负载还没有任何线性一致读得到响应。"],
};

let isRunning = false;
let notice = null; // draws what stands in place of the verdict

export function showLoad({ is_running: runs, is_full: isFull, calls, writes, verdict }) {
  isRunning = runs;
  say("load", runs ? t("Stop", "停止") : t("Start", "开始"));
  const outcomes = Object.entries(writes).map(([outcome, count]) => `${count.toLocaleString()} ${word(outcome)}`);
  const purpose = t("Clients at every node write and read keys under ui-load/, and record the answers.", "客户端在每个节点上读写 ui-load/ 下的键，并记录响应。");
  const counts = t(`${counted(calls, "call")}. Writes: ${outcomes.join(", ") || "none yet"}.`, `${calls} 次调用。写入：${outcomes.join("，") || "暂无"}。`);
  const end = isFull ? t(" It has stopped, since it keeps every call in memory for the check.", "负载已停止，因为每次调用都要留在内存里供检查。") : "";
  say("load-state", calls ? counts + end : purpose);
  fill("verdict", ...(notice?.() ?? (verdict ? verdictWords(verdict) : [])));
}

function verdictWords({ verdict, calls, reads, writes, detail }) {
  const [tone, ...meaning] = VERDICTS[verdict];
  const scope = t(
    `The first ${counted(calls, "call")} had ${counted(writes, "committed write")} and ${counted(reads, "answered linearizable read")}.`,
    `前 ${calls} 次调用里，有 ${writes} 次已提交的写入和 ${reads} 次得到响应的线性一致读。`,
  );
  return [badge(tone, word(verdict)), " ", t(...meaning), calls ? minor(t(" ", ""), scope) : "", detail ? make("pre", {}, detail) : ""];
}

/** Show `meanwhile` in place of the verdict until the server has answered. */
async function ask(route, body, meanwhile) {
  showPresent();
  notice = meanwhile;
  if (notice) fill("verdict", ...notice());
  notice = await call(route, body).then(
    () => null,
    (error) => () => [urgent(error.message)],
  );
  reload();
}

// The second click of a double click on Stop would hit Start, which discards the history.
$("load").onclick = ({ detail: clicks }) => clicks > 1 || ask("load", { is_on: !isRunning }, null);
$("check").onclick = () => ask("check", {}, () => [minor(t("Checking…", "检查中……"))]);
