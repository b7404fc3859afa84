// The cluster as this node sees it: the members in the header, and the view with the details.

import { badge, counted, fill, fillFacts, fillList, fillTable, joined, link, make, minor, urgent } from "./dom.js";

export const clusterView = {
  id: "cluster",
  title: () => "Cluster",
  load: async () => null, // `showCluster` fills this view, more often than the others are refreshed
  show(_, { executors, version }) {
    fillFacts("coordinator", [
      ["Executors", executors.join(", ") || urgent("none")],
      ["Release", version],
    ]);
  },
};

export const voters = ({ members }) => members.filter((member) => member.role !== "learner");
export const majority = (cluster) => Math.floor(voters(cluster).length / 2) + 1;
export const reachable = (members) => members.filter((member) => member.is_reachable);

/** Return a link to the current view on another member; null if it has published no address of a page. */
export function pageLink({ name, coordinator_urls: urls }) {
  const web = urls.filter((url) => /^https?:/i.test(url));
  const url = web.find((each) => each.startsWith(location.protocol)) ?? web[0];
  return url ? make("a", { href: `${url}/${location.hash}`, title: url }, name) : null;
}

export function showCluster(cluster) {
  const { node, leader, term, members } = cluster;
  fill("health", link({ view: "cluster" }, ...members.map(memberBadge), minor(`term ${term} · seen from ${node}`)));
  const up = reachable(voters(cluster)).length;
  fillFacts("raft", [
    ["Leader", leader ?? urgent(`none that ${node} knows`)],
    ["Term", `${term}`],
    ["Voters", `${up} of ${voters(cluster).length} reachable, a majority is ${majority(cluster)}`],
    ["Commit index", cluster.commit_index.toLocaleString()],
    ["Ack policy", policyFact(cluster.ack_policy)],
  ]);
  const rows = members.map((member) => memberCells(member, node));
  fillTable("members", ["Member", "Role", "State", "Lag", "Labels", "Problems"], rows);
  const faults = describeFaults(cluster).map((text) => make("li", {}, text));
  fillList("faults", faults, `None at ${node}. Each member knows only the faults that were injected there.`);
}

function memberBadge({ name, role, is_reachable: isReachable }) {
  if (!isReachable) return badge("bad solid", `✕ ${name} unreachable`);
  return badge("good", role === "leader" ? `★ ${name} leader` : name);
}

function memberCells(member, node) {
  const { name, role, is_reachable: isReachable, lag_entries: lag, labels, problems } = member;
  return [
    name === node ? [name, minor(" this node")] : (pageLink(member) ?? name),
    role,
    isReachable ? badge("good", "reachable") : badge("bad solid", "unreachable"),
    lag === null ? minor("unknown") : counted(lag, "entry", "entries"),
    Object.entries(labels).map((pair) => pair.join("=")).join(" "),
    joined(problems.map((text) => urgent(text)), "; "),
  ];
}

/** Say what a policy requires beyond a majority. */
export function requirement({ replicas, rules }) {
  const copies = replicas ? [`${counted(replicas, "replica")} besides the leader`] : [];
  return [...copies, ...rules].join(" and ");
}

function policyFact(policy) {
  if (!policy) return "off: a majority is enough";
  const state = badge(policy.state === "sync" ? "good" : "warn", policy.state);
  return make("span", {}, state, ` ${requirement(policy)}; on timeout: ${policy.on_timeout}`);
}

/** Return a text for each faulty link. Two directions with the same fault are one. */
export function describeFaults({ faults, node }) {
  const effect = ({ is_cut: isCut, delay_ms: delay, loss_percent: loss }) =>
    [isCut && "cut", delay && `delayed by ${delay} ms`, loss && `loses ${loss}%`].filter(Boolean).join(", ");
  return faults.flatMap((fault) => {
    const { source, target } = fault;
    const isBoth = faults.some((back) => back.source === target && back.target === source && effect(back) === effect(fault));
    return isBoth && source !== node ? [] : [`${source} ${isBoth ? "↔" : "→"} ${target} ${effect(fault)}`];
  });
}
