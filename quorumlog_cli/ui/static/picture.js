// The nodes on a ring, with their links, and what each side of a partition can do.

import { $, badge, counted, fill, make, minor } from "./dom.js";
import { t, word } from "./language.js";
import { policyState, requirement, roleOf, termClass, termText } from "./parts.js";

const NODE_RADIUS = 39;
const MARGIN = 50;
const WIDTH = 400;

function svg(tag, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

export function showPicture(frame) {
  const sides = frame.sides.map((names) => sideOf(names, frame));
  const nodes = placed(frame.nodes);
  const zones = [...new Set(nodes.map((node) => node.zone))].filter(Boolean);
  const areas =
    sides.length > 1
      ? sides.map((side) => area(side.tone, nodes, (node) => side.names.includes(node.name)))
      : zones.map((zone) => area("idle", nodes, (node) => node.zone === zone));
  const links = nodes.flatMap((one, i) => nodes.slice(i + 1).map((other) => link(one, other, frame.faults)));
  const heights = nodes.map((node) => node.y);
  const top = Math.min(...heights) - MARGIN;
  const viewBox = `${-WIDTH / 2} ${top} ${WIDTH} ${Math.max(...heights) + MARGIN - top}`;
  fill("picture", svg("svg", { viewBox }, ...areas, ...links, ...nodes.map(circle)));
  const problems = frame.nodes.filter((node) => node.problem).map((node) => make("p", { class: "warn" }, `${node.name}: ${node.problem}`));
  fill("sides", ...sides.map(caption), ...problems);
  fill("policy-state", ...policyWords(frame.policy));
}

function sideOf(names, frame) {
  const nodes = frame.nodes.filter((node) => names.includes(node.name));
  const voters = frame.nodes.filter((node) => node.is_voter).length;
  const running = nodes.filter((node) => node.is_voter && node.process === "running").length;
  const majority = Math.floor(voters / 2) + 1;
  return { names, nodes, voters, running, majority, tone: running >= majority ? "good" : "bad" };
}

/** Return the nodes with their coordinates. These depend only on the list of nodes, so no fault moves a node. */
function placed(nodes) {
  const radius = nodes.length === 1 ? 0 : Math.min(75 + 11 * nodes.length, WIDTH / 2 - MARGIN);
  return nodes.map((node, i) => {
    const angle = (2 * Math.PI * i) / nodes.length;
    return { ...node, x: Math.round(radius * Math.sin(angle)), y: Math.round(-radius * Math.cos(angle)) };
  });
}

/** Shade the nodes of a group. Only neighbours on the ring are joined, so that the shade covers no other node. */
function area(tone, ring, belongs) {
  const start = ring.findIndex((node) => !belongs(node)) + 1;
  const runs = [[]];
  for (const node of [...ring.slice(start), ...ring.slice(0, start)]) {
    if (belongs(node)) runs.at(-1).push(`${node.x},${node.y}`);
    else runs.push([]);
  }
  const shapes = runs.filter((run) => run.length).map((run) => `M${run.join("L")}Z`);
  return svg("path", { class: `area ${tone}`, d: shapes.join("") });
}

function link(one, other, allFaults) {
  const ends = [one.name, other.name];
  const faults = allFaults.filter(({ source, target }) => ends.includes(source) && ends.includes(target));
  const cuts = faults.filter((fault) => fault.is_cut);
  const worst = (field) => Math.round(Math.max(0, ...faults.map((fault) => fault[field])));
  const slowness = [worst("delay_ms") && `${worst("delay_ms")} ms`, worst("loss_percent") && `${worst("loss_percent")}% ${t("lost", "丢包")}`];
  const direction = cuts.length === 1 ? ` ${cuts[0].source}→${cuts[0].target}` : "";
  const [tone, label] = cuts.length ? ["bad", `✕${direction}`] : [faults.length ? "warn" : "", slowness.filter(Boolean).join(", ")];
  return svg(
    "g",
    { class: `link ${tone}` },
    svg("line", { x1: one.x, y1: one.y, x2: other.x, y2: other.y }),
    svg("text", { x: (one.x + other.x) / 2, y: (one.y + other.y) / 2 }, label),
  );
}

function circle(node) {
  const { name, term, zone, process, x, y } = node;
  const role = roleOf(node);
  const kind = process !== "running" ? "down" : role === "leader" ? "leads" : "";
  const lines = [word(role), term && termText(term), zone && `${t("zone", "区")} ${zone.slice(0, 6)}`].filter(Boolean);
  const top = -6.5 * lines.length - 1;
  return svg(
    "g",
    { class: `node ${kind} ${termClass(term)}`, "data-node": name, transform: `translate(${x} ${y})` },
    svg("circle", { r: NODE_RADIUS }),
    svg("text", { class: "name", y: top }, kind === "leads" ? `★ ${name}` : name),
    ...lines.map((line, i) => svg("text", { y: top + 2 + 13 * (i + 1) }, line)),
  );
}

function caption({ names, nodes, voters, running, majority, tone }) {
  const leader = nodes.find((node) => roleOf(node) === "leader")?.name;
  const count = t(`${running} of ${counted(voters, "voter")}, `, `${voters} 个投票节点中的 ${running} 个，`);
  const explanation = (tone === "good" ? majorityText : minorityText)(leader, majority);
  return make("p", { class: tone }, make("b", {}, names.join(" "), t(": ", "：")), count, explanation);
}

function majorityText(leader, majority) {
  if (!leader) return t("a majority. It has no leader yet, but can elect one.", "是多数派。目前没有 leader，但可以选出一个。");
  return t(
    `a majority. ${leader} leads, and commits an entry once ${majority} have stored it.`,
    `是多数派。${leader} 是 leader，条目在 ${majority} 个节点落盘后即可提交。`,
  );
}

function minorityText(leader, majority) {
  const limits = t(
    `a minority. A commit or an election needs ${majority}, so this side cannot write. It also refuses linearizable reads, since the others may have newer data.`,
    `是少数派。提交和选举都需要 ${majority} 个节点，所以这一侧无法写入。其他节点可能有更新的数据，所以它也拒绝线性一致读。`,
  );
  return limits + (leader ? t(` ${leader} still believes that it leads.`, `${leader} 仍然以为自己是 leader。`) : "");
}

function policyWords(policy) {
  const state = policyState(policy);
  const tone = { off: "idle", sync: "good", unmet: "bad" }[state] ?? "warn";
  return [minor(`${t("ack policy", "确认策略")} ${policy ? requirement(policy) : ""} `), badge(tone, word(state))];
}

$("picture").onclick = ({ target }) => {
  const name = target.closest("[data-node]")?.dataset.node;
  if (name) $("fault-node").value = $("store-node").value = name;
};
