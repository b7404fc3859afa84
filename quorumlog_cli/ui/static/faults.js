// The buttons for faults and for the ack policy. Each runs a command, and shows it.

import { $, counted, fill, make, minor, urgent } from "./dom.js";
import { command, fillNodeChoice } from "./parts.js";
import { call } from "./server.js";

/** Return whether the command has succeeded. */
async function run(route, body) {
  fill("fault-result", minor("Running…"));
  try {
    const { command: line, is_ok: isOk, output } = await call(route, body);
    fill("fault-result", command(line), isOk ? "" : make("pre", { class: "urgent" }, output));
    return isOk;
  } catch (error) {
    fill("fault-result", urgent(error.message));
    return false;
  }
}

export const inject = (name, fields = {}) => run("fault", { name, ...fields });
export const setPolicy = (replicas, degrades) => run("policy", { replicas, degrades });

export function showFaultControls(frame) {
  fillNodeChoice("fault-node", frame);
  fill("side-choice", ...frame.nodes.map(({ name }) => make("label", {}, make("input", { type: "checkbox", value: name }), name)));
  fill("replicas", ...frame.nodes.map((_, n) => make("option", { value: n }, n ? `wait for ${counted(n, "replica")}` : "off")));
}

function onSubmit(id, action) {
  $(id).onsubmit = (event) => {
    event.preventDefault();
    action();
  };
}

for (const button of $("node-faults").querySelectorAll("button")) {
  button.onclick = () => inject(button.id, { node: $("fault-node").value });
}
$("heal").onclick = () => inject("heal");
onSubmit("slow", () => inject("slow", { node: $("fault-node").value, delay_ms: $("delay").valueAsNumber }));
onSubmit("policy", () => setPolicy(Number($("replicas").value), $("on-timeout").value === "degrade"));
onSubmit("partition", () => {
  const nodes = [...$("side-choice").querySelectorAll(":checked")].map((box) => box.value);
  if (nodes.length) inject("partition", { nodes });
  else fill("fault-result", urgent("Tick the nodes of one side first."));
});
