// The cluster as this node sees it: the members in the header, and the view with the details.

import { get } from "./api.js";
import { badge, counted, fill, fillFacts, fillList, fillTable, joined, link, make, minor, urgent } from "./dom.js";

export const clusterView = {
  id: "cluster",
  title: () => "Cluster",
  load: () => get("/v1/status"), // `showCluster` fills the rest of this view, more often than the others are refreshed
  show({ executors, unfinished, version }) {
    fillFacts("coordinator", [
      ["Executors", executors.join(", ") || (unfinished ? urgent("none") : minor("none, and no transaction needs one"))],
      ["Release", version],
    ]);
  },
};

export const isEtcd = ({ store }) => store === "etcd";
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
  const seen = `${isEtcd(cluster) ? "etcd · " : ""}term ${term} · seen from ${node}`;
  fill("health", link({ view: "cluster" }, ...members.map(memberBadge), minor(seen)));
  const up = reachable(voters(cluster)).length;
  const unknown = voters(cluster).filter((member) => member.is_reachable === null).length;
  fillFacts("raft", [
    ["Leader", leader ?? urgent(`none that ${node} knows`)],
    ["Term", `${term}`],
    ["Voters", `${up} of ${voters(cluster).length} reachable${unknown ? ` and ${unknown} unknown` : ""}, a majority is ${majority(cluster)}`],
    ["Commit index", cluster.commit_index.toLocaleString()],
    isEtcd(cluster) ? ["Store", "etcd, of which the coordinator is a client"] : ["Ack policy", policyFact(cluster.ack_policy)],
  ]);
  const rows = members.map((member) => memberCells(member, !isEtcd(cluster) && member.name === node));
  fillTable("members", ["Member", "Role", "State", "Lag", "Labels", "Problems"], rows);
  const faults = describeFaults(cluster).map((text) => make("li", {}, text));
  const none = `None at ${node}. Each member knows only the faults that were injected there.`;
  fillList("faults", faults, isEtcd(cluster) ? "None can be injected into etcd." : none);
}

function memberBadge({ name, role, is_reachable: isReachable }) {
  if (isReachable === false) return badge("bad solid", `✕ ${name} unreachable`);
  return badge(isReachable ? "good" : "", role === "leader" ? `★ ${name} leader` : name);
}

function stateCell(isReachable) {
  if (isReachable === null) return minor("unknown: not in --store");
  return isReachable ? badge("good", "reachable") : badge("bad solid", "unreachable");
}

function memberCells(member, isThisNode) {
  const { name, role, is_reachable: isReachable, lag_entries: lag, labels, problems } = member;
  return [
    isThisNode ? [name, minor(" this node")] : (pageLink(member) ?? name),
    role === "voter" ? "follower" : role,
    stateCell(isReachable),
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
  const word = policy.is_met === false && policy.state !== "degraded" ? "unmet" : policy.state;
  const state = badge({ sync: "good", unmet: "bad" }[word] ?? "warn", word);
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
