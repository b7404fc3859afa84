// The banners above every view. Each says what is wrong, what that means for clients, and what to do.

import { describeFaults, isEtcd, majority, pageLink, reachable, requirement, voters } from "./cluster.js";
import { code, fill, joined, make } from "./dom.js";
import { clock } from "./time.js";

const LAG_ENTRIES_MAX = 5000; // a healthy member is a few batches behind at most

const alert = (tone, headline, ...details) => make("p", { class: `alert ${tone}` }, make("strong", {}, headline), " ", ...details);

/** Show the alerts, and return their number. `cluster` and `status` are the last responses, if there were any.
 * `silentSince` is the time of the last one if the node has stopped answering. `errors` are further messages. */
export function showAlerts({ cluster, status, silentSince, errors }) {
  const alerts = silentSince
    ? [silence(cluster, silentSince)]
    : [
        ...errors.map((message) => alert("bad", message)),
        ...(cluster ? [...leaderAlerts(cluster), ...memberAlerts(cluster), ...policyAlerts(cluster), ...faultAlerts(cluster)] : []),
        ...(status ? coordinatorAlerts(status, cluster) : []),
      ];
  fill("alerts", ...alerts);
  return alerts.length;
}

function otherPages({ node, members }) {
  const links = members.filter(({ name }) => name !== node).map(pageLink).filter(Boolean);
  return links.length ? ["Open this page on ", ...joined(links, " or "), "."] : [];
}

function silence(cluster, since) {
  if (!cluster) return alert("bad", "This node does not answer.");
  const meaning = `It serves this page, which shows the state of ${clock(since)}. The others may be working. `;
  return alert("bad", `${cluster.node} does not answer.`, meaning, ...otherPages(cluster));
}

function* leaderAlerts(cluster) {
  if (cluster.leader) return;
  const up = reachable(voters(cluster)).length;
  const meaning = "It refuses writes, and what it shows may be out of date. ";
  if (isEtcd(cluster)) {
    yield alert("bad", `${cluster.node} finds no leader in etcd.`, `It reaches ${up} of ${voters(cluster).length} voters. `, meaning);
  } else if (up >= majority(cluster)) {
    yield alert("bad", `${cluster.node} knows no leader.`, "An election may be under way. ", meaning, ...otherPages(cluster));
  } else {
    const count = `it reaches ${up} of ${voters(cluster).length} voters, and needs ${majority(cluster)}`;
    yield alert("bad", `${cluster.node} has no majority: ${count}.`, meaning, ...otherPages(cluster));
  }
}

function* memberAlerts(cluster) {
  const { leader, members } = cluster;
  const missing = members.filter((member) => member.is_reachable === false).map((member) => member.name);
  if (leader && missing.length) {
    const spare = reachable(voters(cluster)).length - majority(cluster);
    let meaning = `The cluster works, and can lose ${spare} more. `;
    if (spare === 0) meaning = "The cluster works, but stops if one more voter fails. ";
    if (spare < 0) meaning = "The rest are no majority. ";
    const headline = `${missing.join(", ")} ${missing.length === 1 ? "is" : "are"} unreachable.`;
    if (isEtcd(cluster)) yield alert("bad", `In etcd, ${headline}`, `${cluster.node} gets no answer there. The cluster has a leader.`);
    else yield alert("bad", headline, meaning, code("quorumlog doctor"), " says what to do.");
  }
  for (const { name, lag_entries: lag, problems } of reachable(members)) {
    if (lag > LAG_ENTRIES_MAX) yield alert("warn", `${name} lags by ${lag.toLocaleString()} entries.`);
    if (problems.length) yield alert("warn", `${name}:`, `${problems.join("; ")}.`);
  }
}

function* policyAlerts({ ack_policy: policy, suspended_ack_policy: suspended }) {
  if (suspended) {
    yield alert("warn", "The ack policy is suspended.", `Since force-new-cluster, writes need only a majority. Once the members are back, run: quorumlog ack set ${suspended}`);
  }
  if (!policy) return;
  const needs = `It requires ${requirement(policy)}${policy.reason && `, but ${policy.reason}`}. `;
  const [level, meaning] =
    policy.on_timeout === "degrade" ? ["warn", "Writes are acknowledged with only a majority."] : ["bad", "Writes return errors."];
  if (policy.state === "degraded") {
    yield alert(level, "The ack policy is degraded.", needs, meaning);
  } else if (policy.is_met === false) {
    yield alert(level, "The ack policy is unmet.", needs, meaning);
  } else if (policy.state === "recovering") {
    yield alert("warn", "The ack policy is recovering.", needs, "It is met again, and returns to sync once that has lasted.");
  }
}

function* faultAlerts(cluster) {
  const faults = describeFaults(cluster);
  if (faults.length) yield alert("warn", "Injected faults:", `${faults.join("; ")}.`);
}

function* coordinatorAlerts({ is_paused: isPaused, executors, unfinished }, cluster) {
  if (isPaused) yield alert("bad", "Paused after a restore.", "To continue, run ", code("quorumlog tx resume"), ".");
  else if (!executors.length && unfinished && cluster?.leader) yield alert("warn", "No node executes transactions yet.");
}
