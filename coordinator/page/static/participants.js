// The list of participants: the services that transactions call.

import { counted, fillList, make } from "./dom.js";
import { duration, now, until } from "./time.js";

const FEW = 10; // keeps a list short enough that the sections below it stay visible

/** Return a URL without its path. A gRPC method may have no scheme, or a service's name after its registry. */
export const baseOf = (url) => url.match(/^((etcd|discovery|direct|dns):\/\/[^/]*\/|\w+:\/\/)?[^/]*/)[0];

/** Say what is wrong with a participant, or with a single route of it; "" if nothing is. */
export function problem({ failing_since: since, reason, failures, is_open: isOpen, running, limit: most }) {
  if (since) return `has been failing for ${duration(now - Date.parse(since))}: ${reason}`;
  // `is_open` means "open for calls". It is false while the circuit breaker is open.
  if (!isOpen) return "circuit breaker open";
  // `failing_since` is set only once there are enough failures to open the breaker.
  if (failures) return failures === 1 ? "the last call has failed" : `the last ${failures} calls have failed`;
  return running >= most ? "at its concurrency limit" : "";
}

function participantItem(participant) {
  const { address, running, limit: most, waiting, failing_since: since, paused_until: pausedUntil } = participant;
  const base = baseOf(address);
  const path = address.slice(base.length); // of a single route
  const facts = [problem(participant) || "works", `${running} of ${most} concurrent calls`];
  if (since) facts[1] = `next probe ${until(pausedUntil)}`;
  if (waiting) facts.push(`${counted(waiting, "transaction")} queued`);
  const name = path ? [make("strong", {}, path), ` of ${base}`] : [base];
  const tone = since || participant.failures ? "urgent" : "minor";
  return make("li", {}, make("span", {}, ...name), make("span", { class: tone }, facts.join(", ")));
}

/** Return all participants that fail, and some of the others. Leave out routes that only wait for their address. */
function notable(participants) {
  const failing = new Set(participants.filter((each) => each.failing_since).map((each) => each.address));
  const isHeldUp = ({ address }) => !failing.has(address) && failing.has(baseOf(address));
  return participants.filter((each) => !isHeldUp(each)).slice(0, Math.max(FEW, failing.size));
}

export function showParticipants(participants) {
  fillList("participants", notable(participants).map(participantItem), "No participant was called recently.");
}
