// The events, newest first. Selecting one shows the cluster as it was just after it.

import { described } from "./descriptions.js";
import { $, counted, fill, make, minor, say } from "./dom.js";
import { onLanguage, t, word } from "./language.js";
import { policyState, requirement } from "./parts.js";
import { reload } from "./refresh.js";
import { call } from "./server.js";
import { clock } from "./time.js";

const PROCESSES = {
  running: ["runs", "正在运行"],
  silent: ["does not answer yet", "尚未响应"],
  paused: ["is paused", "已暂停"],
  stopped: ["has stopped", "已停止"],
};

let events = [];
let past = null; // the selected event, and its frame

export const lastEventId = () => events.at(-1)?.id ?? 0;
export const pastFrame = () => past?.frame;

/** Return to the present frame, and scroll to the newest entries and events. */
export async function showPresent() {
  if (past) await select(null);
  $("events").scrollTop = $("logs-window").scrollTop = 0; // which is the end of the logs, see ui.css
}

/** Return why a node was last elected, as raft's LeaderReason in lower case. */
export const electionReason = (name) => events.findLast(({ node, role }) => node === name && role === "leader")?.leader_reason;

/** `firstId` is the oldest event that the server still has. */
export function addEvents(fresh, firstId) {
  if (!fresh.length) return;
  events = [...events.filter(({ id }) => id >= firstId), ...fresh];
  showEvents();
}

const time = (event) => clock(event.unix_s * 1000, true);
const neighbour = (step) => events.find(({ id }) => id === past.event.id + step);

function showEvents() {
  const button = (event) =>
    make("button", { type: "button", "data-event": event.id, "aria-pressed": event === past?.event }, minor(time(event)), ` ${describe(event)}`);
  fill("events", ...events.toReversed().map((event) => make("li", {}, button(event))));
  $("past").hidden = !past;
  document.body.classList.toggle("in-past", Boolean(past));
  if (!past) return;
  say("past-text", t(`This is the past, at ${time(past.event)}: `, `正在回看 ${time(past.event)}：`) + describe(past.event));
  $("earlier").disabled = !neighbour(-1);
  $("later").disabled = !neighbour(1);
}

/** Without an event, or if the server has just dropped it, return to the present. */
async function select(event) {
  const frame = event && (await call("frame", { event: event.id }).catch(() => null));
  past = frame ? { event, frame } : null;
  await reload();
  showEvents();
}

function describe(event) {
  switch (event.kind) {
    case "process":
      return `${event.node} ${t(...PROCESSES[event.process])}`;
    case "network":
      return describeNetwork(event);
    case "role":
      return `${event.node} ${describeRole(event)}`;
    case "policy":
      return t("the ack policy is ", "确认策略：") + word(policyState(event.policy)) + (event.policy ? t(", with ", "，要求 ") + requirement(event.policy) : "");
    case "replaced":
      return t(
        `${event.node} drops ${counted(event.count, "uncommitted entry", "uncommitted entries")}: ${event.texts.join(", ")}`,
        `${event.node} 丢弃了 ${event.count} 个未提交的条目：${event.texts.map(described).join("，")}`,
      );
    case "fate":
      return describeFate(event);
    case "compacted":
      return t(`${event.node} compacts its log up to entry ${event.index}`, `${event.node} 压缩了日志，截至条目 ${event.index}`);
    case "snapshot":
      return t(`${event.node} installs a snapshot of the state at entry ${event.index}`, `${event.node} 安装了快照，即截至条目 ${event.index} 的状态`);
    default:
      return t("observation begins", "开始观察");
  }
}

function describeFate({ key, index, fate }) {
  const [english, chinese] = fate === "committed" ? ["has taken effect after all", "最终已生效"] : ["will never take effect", "永远不会生效"];
  return t(`the unknown put of ${key}, entry ${index}, ${english}`, `结果未知的写入 ${key}（条目 ${index}）${chinese}`);
}

function describeNetwork({ sides, faults }) {
  if (sides.length > 1) return `${t("partition: ", "网络分区：")}${sides.map((names) => names.join(" ")).join(" | ")}`;
  const cut = faults.filter((fault) => fault.is_cut).length;
  const parts = [cut && `${cut} ${t("cut", "条中断")}`, faults.length > cut && `${faults.length - cut} ${t("slow or lossy", "条有延迟或丢包")}`].filter(Boolean);
  if (!faults.length) return t("the network is healed", "网络已恢复");
  return t(`links, counting each direction: ${parts.join(", ")}`, `链路（每个方向各算一条）：${parts.join("，")}`);
}

function describeRole({ node, role, term, leader, voted_for: vote, was_leader: wasLeader }) {
  if (role === "leader") return t(`is elected leader of term ${term}`, `当选为任期 ${term} 的 leader`);
  if (role === "candidate") return t(`asks for votes in term ${term}`, `在任期 ${term} 请求投票`);
  if (role.startsWith("pre")) return t("hears no leader, and asks whether it could win an election (pre-vote)", "联系不上 leader，询问自己能否当选（预投票）");
  if (leader) return t(`follows ${leader} in term ${term}`, `在任期 ${term} 跟随 ${leader}`);
  if (wasLeader) return t("steps down", "退位");
  if (vote && vote !== node) return t(`has voted for ${vote} in term ${term}`, `在任期 ${term} 投票给 ${vote}`);
  return t(`knows no leader in term ${term}`, `在任期 ${term} 没有已知的 leader`);
}

onLanguage(showEvents);
$("events").onclick = ({ target }) => {
  const id = target.closest("button")?.dataset.event;
  if (!id) return;
  select(events.find((event) => event.id === Number(id)));
  scrollTo(0, 0); // to the picture and the logs
};
$("earlier").onclick = () => select(neighbour(-1));
$("later").onclick = () => select(neighbour(1));
$("live").onclick = showPresent;
