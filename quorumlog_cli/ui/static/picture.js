// The nodes on a ring, with their links, and what each side of a partition can do.

import { $, badge, counted, fill, make, minor } from "./dom.js";
import { policyState, roleOf, termClass } from "./parts.js";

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
  const nodes = placed(sides.flatMap((side) => side.nodes));
  const zones = [...new Set(nodes.map((node) => node.zone))].filter(Boolean);
  const areas =
    sides.length > 1
      ? sides.map((side) => area(side.tone, nodes.filter((node) => side.names.includes(node.name))))
      : zones.map((zone) => area("idle", nodes.filter((node) => node.zone === zone)));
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
  const nodes = frame.nodes.filter((node) => names.includes(node.name)).sort((a, b) => a.zone.localeCompare(b.zone));
  const voters = frame.nodes.filter((node) => node.is_voter).length;
  const running = nodes.filter((node) => node.is_voter && node.process === "running").length;
  const majority = Math.floor(voters / 2) + 1;
  return { names, nodes, voters, running, majority, tone: running >= majority ? "good" : "bad" };
}

/** Return the nodes with their coordinates. Neighbours in the list are neighbours on the ring. */
function placed(nodes) {
  const radius = nodes.length === 1 ? 0 : Math.min(75 + 11 * nodes.length, WIDTH / 2 - MARGIN);
  return nodes.map((node, i) => {
    const angle = (2 * Math.PI * i) / nodes.length;
    return { ...node, x: Math.round(radius * Math.sin(angle)), y: Math.round(-radius * Math.cos(angle)) };
  });
}

function area(tone, nodes) {
  return svg("path", { class: `area ${tone}`, d: `M${nodes.map(({ x, y }) => `${x},${y}`).join("L")}Z` });
}

function link(one, other, allFaults) {
  const ends = [one.name, other.name];
  const faults = allFaults.filter(({ source, target }) => ends.includes(source) && ends.includes(target));
  const cuts = faults.filter((fault) => fault.is_cut);
  const worst = (field) => Math.round(Math.max(0, ...faults.map((fault) => fault[field])));
  const slowness = [worst("delay_ms") && `${worst("delay_ms")} ms`, worst("loss_percent") && `${worst("loss_percent")}% lost`];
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
  const lines = [role, term && `term ${term}`, zone && `zone ${zone.slice(0, 6)}`].filter(Boolean);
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
  const count = `${running} of ${counted(voters, "voter")}`;
  const explanation =
    tone === "good"
      ? `${count}, a majority. ${leader ? `${leader} leads, and commits an entry once ${majority} have stored it.` : "It has no leader yet, but can elect one."}`
      : `${count}, a minority. A commit or an election needs ${majority}, so this side cannot write. It also refuses ` +
        `linearizable reads, since the others may have newer data.${leader ? ` ${leader} still believes that it leads.` : ""}`;
  return make("p", { class: tone }, make("b", {}, `${names.join(" ")}: `), explanation);
}

function policyWords(policy) {
  const state = policyState(policy);
  const needs = policy ? [policy.replicas && counted(policy.replicas, "replica"), ...policy.rules].filter(Boolean) : [];
  const tone = { off: "idle", sync: "good", unmet: "bad" }[state] ?? "warn";
  return [minor(`ack policy ${needs.join(", ")} `), badge(tone, state)];
}

$("picture").onclick = ({ target }) => {
  const name = target.closest("[data-node]")?.dataset.node;
  if (name) $("fault-node").value = $("store-node").value = name;
};
