// Put, get and the list of keys at one node, with the outcome in words.

import { $, badge, code, counted, fill, make, minor } from "./dom.js";
import { onLanguage, t, word } from "./language.js";
import { recall, remember } from "./memory.js";
import { beginOwnAction, command, fillNodeChoice, onSubmit } from "./parts.js";
import { call, NoAnswer } from "./server.js";
import { showPresent } from "./timeline.js";

const RESULTS_MAX = 5;
const OPEN_RESULTS_MAX = 20; // a put stays longer while its fate is open
const FATE_INTERVAL_MS = 500;

// An outcome: its tone, and its meaning in English and Chinese.
const OUTCOMES = {
  waiting: ["idle"],
  acknowledged: ["good"],
  degraded: ["warn", "Committed by a majority, but acknowledged without the replicas of the ack policy.", "多数派已提交，但确认时没有等到策略要求的副本。"],
  unmet: ["warn", "Committed by a majority, but not acknowledged: the ack policy was not met.", "多数派已提交，但没有确认：确认策略未满足。"],
  committed: ["warn", "The write took effect, although the answer is an error.", "虽然返回了错误，写入已经生效。"],
  refused: ["bad", "The request had no effect.", "请求没有生效。"],
  unknown: ["warn", "The client cannot know whether the write takes effect.", "客户端无法知道写入是否生效。"],
  current: ["good", "A majority has confirmed that nothing newer was committed.", "多数派已证实没有更新的提交。"],
  local: ["busy", "This is the node's own copy. It asked no other node.", "这是该节点的本地数据，它没有询问其他节点。"],
  stale: ["warn", "This is the node's own copy, and it is out of date.", "这是该节点的本地数据，已经过期。"],
  listed: ["busy"],
  lost: ["warn", "The page was reloaded, or lost its connection, before the answer came. A write may or may not take effect.", "页面在收到响应之前刷新了，或者连接已断开。写入可能生效，也可能不生效。"],
  error: ["bad"],
};

// What has become of the entry of a put whose outcome was unknown.
const FATES = {
  open: ["idle", "Its entry is neither committed nor replaced yet.", "它的条目尚未提交，也未被覆盖。"],
  committed: ["good", "Its entry was committed after all, so the write has taken effect.", "它的条目最终被提交，写入已经生效。"],
  replaced: ["bad", "A later leader has committed other entries, so the write will never take effect.", "之后的 leader 提交了别的条目，这次写入永远不会生效。"],
  unseen: ["idle", "Its entry was not seen in the leader's log. Get the key to find out.", "没有在 leader 的日志里看到它的条目。请读取这个键来确认。"],
};

let results = (recall("results") ?? []).map((result) => (result.answer.outcome === "waiting" ? { ...result, answer: { outcome: "lost" } } : result));

const isOpen = ({ answer }) => answer.outcome === "unknown" && answer.trace && !answer.fate;

/** `action` is its name in both languages. Return the answer. Its outcome is "error" if the node could not be asked. */
async function request(action, route, body) {
  const result = { action, node: body.node, key: shortened(body.key ?? `${body.prefix}*`), answer: { outcome: "waiting" } };
  results = [result, ...results].filter((each, i) => i < RESULTS_MAX || (isOpen(each) && i < OPEN_RESULTS_MAX));
  if (!body.scenario) beginOwnAction();
  showPresent();
  showResults();
  $("results").scrollTop = 0;
  result.answer = await call(route, body).catch((error) => (error instanceof NoAnswer ? { outcome: "lost" } : { outcome: "error", own_error: error.texts }));
  showResults();
  return result.answer;
}

/** Ask what has become of each put whose outcome is unknown, until the logs tell. */
async function followFates() {
  for (const { answer } of results.filter(isOpen)) {
    ({ fate: answer.fate } = await call("fate", { index: answer.trace.index, term: answer.trace.term }).catch(() => ({})));
    if (answer.fate) showResults();
  }
  setTimeout(followFates, FATE_INTERVAL_MS);
}

function fateWords({ trace, fate }) {
  const name = fate ?? (trace ? "open" : "unseen");
  const [tone, ...meaning] = FATES[name];
  return [fate ? badge(tone, word(fate)) : "", " ", t(...meaning)];
}

/** With the field `isolates`, the node is cut off just before it gets the write. */
export const put = (node, key, value, fields = {}) => request(["put", "写入"], "put", { node, key, value, ...fields });

export function get(node, key, isSerializable, fields = {}) {
  const action = isSerializable ? ["serializable get", "串行化读"] : ["linearizable get", "线性一致读"];
  return request(action, "get", { node, key, is_serializable: isSerializable, ...fields });
}

export function showStoreControls(frame) {
  fillNodeChoice("store-node", frame, frame.nodes[0]);
}

const shortened = (text) => text.replace(/^(.{60}).+/su, "$1…");

function showResults() {
  remember("results", results);
  fill("results", ...results.map(item));
}

function item({ action, node, key, answer }) {
  const [tone, ...meaning] = OUTCOMES[answer.outcome];
  return make(
    "li",
    {},
    badge(tone, word(answer.outcome)),
    make("b", {}, t(` ${action[0]} ${key} at ${node} `, ` 在 ${node} ${action[1]} ${key} `)),
    t(...meaning) ?? "",
    answer.outcome === "unknown" ? make("div", { class: "fate" }, ...fateWords(answer)) : "",
    ...details(answer).map((line) => make("div", {}, ...line)),
    answer.command ? command(answer.command) : "",
  );
}

function details({ found, newer, newer_at: newerAt, keys, count, trace, error, own_error: ownError }) {
  return [
    found !== undefined && version(found),
    newerAt && [t(`${newerAt} has: `, `${newerAt} 上的值：`), ...version(newer)],
    keys && [minor(t(`${keys.length} of ${counted(count, "key")}, from the node's own copy`, `共 ${count} 个键，显示 ${keys.length} 个，来自该节点的本地数据`))],
    ...(keys ?? []).map((each) => [code(each.key), " = ", ...version(each)]),
    trace && [replication(trace)],
    error && [minor(t("", "原始消息："), error)],
    ownError && [minor(t(...ownError))],
  ].filter(Boolean);
}

function version(found) {
  if (!found) return [t("no such key", "键不存在")];
  const { value, revision, value_bytes: bytes } = found;
  return [code(value), minor(t(` revision ${revision}, ${counted(bytes, "byte")}`, ` 修订版本 ${revision}，${bytes} 字节`))];
}

/** The times are upper bounds, since they come from polling the leader. */
function replication({ index, term, stored_ms: stored, majority_ms: majority, policy_ms: policy }) {
  const nodes = Object.keys(stored);
  const sentences = [
    t(`Entry ${index} of term ${term}, stored by ${nodes.join(", ") || "no node so far"}.`, `条目 ${index}，任期 ${term}，已落盘的节点：${nodes.join("、") || "暂无"}。`),
    majority === null ? t("No majority was seen.", "未观察到多数派落盘。") : t(`Majority within ${majority} ms.`, `${majority} ms 内达到多数派。`),
  ];
  if (policy !== null) sentences.push(t(`Ack policy met within ${policy} ms.`, `${policy} ms 内满足确认策略。`));
  return sentences.join(t(" ", ""));
}

const chosen = () => [$("store-node").value, $("key").value];

for (const id of ["key", "value"]) $(id).value = recall(id) ?? $(id).value;
addEventListener("pagehide", () => ["key", "value"].forEach((id) => remember(id, $(id).value)));
onLanguage(showResults);
followFates();
onSubmit("store", () => put(...chosen(), $("value").value));
$("isolate-and-put").onclick = () => put(...chosen(), $("value").value, { isolates: true });
$("get").onclick = () => get(...chosen(), false);
$("get-serializable").onclick = () => get(...chosen(), true);
$("list").onclick = () => {
  const [node, prefix] = chosen();
  request(["list", "列出"], "keys", { node, prefix });
};
