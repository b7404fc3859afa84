// The buttons for faults and for the ack policy. Each runs a command, and shows it.

import { $, fill, make, minor, urgent } from "./dom.js";
import { t } from "./language.js";
import { recall, remember } from "./memory.js";
import { beginOwnAction, command, fillNodeChoice, onOwnAction, onSubmit, replicasText, requirement, statusArea } from "./parts.js";
import { call, NoAnswer } from "./server.js";
import { showPresent } from "./timeline.js";

const LOST = ["The page was reloaded, or lost its connection, before the command ended. It may have taken effect.", "页面在命令结束之前刷新了，或者连接已断开。命令可能已经生效。"];

const showResult = statusArea("fault-result");

let shownPolicy; // as JSON

function showOutcome(outcome) {
  remember("fault", outcome);
  const { command: line, is_ok: isOk, output, output_zh: chinese, error } = outcome;
  const failure = () => make("pre", { class: "urgent" }, t(`The command has failed: ${output}`, `命令失败，原始输出：${chinese}`));
  showResult(() => (error ? [urgent(t(...error))] : [command(line), isOk ? "" : failure()]));
}

/** Run the command of a route. Return whether it has succeeded. */
export async function runCommand(route, body) {
  showPresent();
  if (!body.scenario) beginOwnAction();
  remember("fault", { error: LOST });
  showResult(() => [minor(t("Running…", "执行中……"))]);
  const outcome = await call(route, body).catch((error) => ({ error: error instanceof NoAnswer ? LOST : error.texts }));
  showOutcome(outcome);
  return Boolean(outcome.is_ok);
}

const inject = (name, fields = {}) => runCommand("fault", { name, ...fields });
const setPolicy = (replicas, degrades) => runCommand("policy", { replicas, degrades });

export function showFaultControls(frame) {
  fillNodeChoice("fault-node", frame, frame.nodes.at(-1)); // not the node that gets the puts
  fill("side-choice", ...frame.nodes.map(({ name }) => make("label", {}, make("input", { type: "checkbox", value: name }), name)));
  showPolicyForm(frame);
}

/** The form follows the cluster's policy whenever that changes. In between, it keeps what the user has chosen. */
function showPolicyForm({ nodes, policy }) {
  const isOffered = !policy || (policy.replicas > 0 && policy.replicas < nodes.length);
  const options = nodes.map((_, n) => make("option", { value: n }, n ? `${t("wait for", "等待")} ${replicasText(n)}` : t("off", "关闭")));
  fill("replicas", isOffered ? "" : make("option", { value: "" }, requirement(policy)), ...options);
  const settings = JSON.stringify([isOffered, policy?.replicas, policy?.on_timeout]);
  if (settings === shownPolicy) return;
  shownPolicy = settings;
  $("replicas").value = isOffered ? (policy?.replicas ?? 0) : "";
  if (policy) $("on-timeout").value = policy.on_timeout;
}

function showHint() {
  remember("fault", null);
  showResult(() => [minor(t("The command behind each fault appears here, with any error.", "每个故障对应的命令和错误会显示在这里。"))]);
}

if (recall("fault")) showOutcome(recall("fault"));
else showHint();
onOwnAction(() => $("fault-result").querySelector(".urgent") && showHint());
for (const button of $("node-faults").querySelectorAll("button")) {
  button.onclick = () => inject(button.id, { node: $("fault-node").value });
}
for (const name of ["heal", "compact-logs"]) $(name).onclick = () => inject(name);
onSubmit("slow", () => inject("slow", { node: $("fault-node").value, delay_ms: $("delay").valueAsNumber }));
onSubmit("policy", () => setPolicy(Number($("replicas").value), $("on-timeout").value === "degrade"));
onSubmit("partition", () => {
  const nodes = [...$("side-choice").querySelectorAll(":checked")].map((box) => box.value);
  if (nodes.length) inject("partition", { nodes });
  else showResult(() => [urgent(t("Tick the nodes of one side first.", "请先勾选一侧的节点。"))]);
});
