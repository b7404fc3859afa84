// The events, newest first. Selecting one shows the cluster as it was just after it.

import { $, counted, fill, make, minor, say } from "./dom.js";
import { policyState } from "./parts.js";
import { reload } from "./refresh.js";
import { call } from "./server.js";
import { clock } from "./time.js";

const PROCESSES = { running: "runs", silent: "does not answer yet", paused: "is paused", stopped: "has stopped" };

let events = [];
let past = null; // the selected event, and its frame

export const lastEventId = () => events.at(-1)?.id ?? 0;
export const pastFrame = () => past?.frame;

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
  if (!past) return;
  say("past-text", `Showing ${time(past.event)}: ${describe(past.event)}`);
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
      return `${event.node} ${PROCESSES[event.process]}`;
    case "network":
      return describeNetwork(event);
    case "role":
      return `${event.node} ${describeRole(event)}`;
    case "policy":
      return `the ack policy is ${policyState(event.policy)}${event.policy ? `, with ${counted(event.policy.replicas, "replica")}` : ""}`;
    case "replaced":
      return `${event.node} drops ${counted(event.count, "uncommitted entry", "uncommitted entries")}: ${event.texts.join(", ")}`;
    default:
      return "observation begins";
  }
}

function describeNetwork({ sides, faults }) {
  if (sides.length > 1) return `partition: ${sides.map((names) => names.join(" ")).join(" | ")}`;
  const cut = faults.filter((fault) => fault.is_cut).length;
  const parts = [cut && `${cut} cut`, faults.length > cut && `${faults.length - cut} slow or lossy`].filter(Boolean);
  return faults.length ? `links, counting each direction: ${parts.join(", ")}` : "the network is healed";
}

function describeRole({ node, role, term, leader, voted_for: vote, was_leader: wasLeader }) {
  if (role === "leader") return `is elected leader of term ${term}`;
  if (role === "candidate") return `asks for votes in term ${term}`;
  if (role.startsWith("pre")) return "hears no leader, and asks whether it could win an election (pre-vote)";
  if (leader) return `follows ${leader} in term ${term}`;
  if (wasLeader) return "steps down";
  return vote && vote !== node ? `has voted for ${vote} in term ${term}` : `knows no leader in term ${term}`;
}

$("events").onclick = ({ target }) => {
  const id = target.closest("button")?.dataset.event;
  if (!id) return;
  select(events.find((event) => event.id === Number(id)));
  scrollTo(0, 0); // to the picture and the logs
};
$("earlier").onclick = () => select(neighbour(-1));
$("later").onclick = () => select(neighbour(1));
$("live").onclick = () => select(null);
