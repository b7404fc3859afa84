// The buttons for faults and for the ack policy. Each runs a command, and shows it.

import { $, fill, make, minor, urgent } from "./dom.js";
import { t } from "./language.js";
import { command, fillNodeChoice, onSubmit, replicasText, statusArea } from "./parts.js";
import { call } from "./server.js";

const showResult = statusArea("fault-result");

/** Return whether the command has succeeded. */
async function run(route, body) {
  showResult(() => [minor(t("Running…", "执行中……"))]);
  try {
    const { command: line, is_ok: isOk, output } = await call(route, body);
    showResult(() => [command(line), isOk ? "" : make("pre", { class: "urgent" }, output)]);
    return isOk;
  } catch (error) {
    showResult(() => [urgent(error.message)]);
    return false;
  }
}

export const inject = (name, fields = {}) => run("fault", { name, ...fields });
export const setTemporaryPolicy = (replicas) => run("temporary-policy", { replicas });
const setPolicy = (replicas, degrades) => run("policy", { replicas, degrades });

export function showFaultControls(frame) {
  fillNodeChoice("fault-node", frame);
  fill("side-choice", ...frame.nodes.map(({ name }) => make("label", {}, make("input", { type: "checkbox", value: name }), name)));
  fill("replicas", ...frame.nodes.map((_, n) => make("option", { value: n }, n ? `${t("wait for", "等待")} ${replicasText(n)}` : t("off", "关闭"))));
}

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
