// The background load, and the check of its history.

import { $, badge, counted, fill, make, minor, say, urgent } from "./dom.js";
import { call } from "./server.js";

const TONES = { linearizable: "good", violated: "bad", undecided: "warn" };

let isRunning = false;

export function showLoad({ is_running: runs, calls, writes }) {
  isRunning = runs;
  say("load", runs ? "Stop" : "Start");
  $("check").disabled = !calls;
  const outcomes = Object.entries(writes).map(([outcome, count]) => `${count.toLocaleString()} ${outcome}`);
  const purpose = "Clients at every node write and read keys under ui-load/, and record the answers.";
  say("load-state", calls ? `${counted(calls, "call")}. Writes: ${outcomes.join(", ") || "none yet"}.` : purpose);
}

const showError = (error) => fill("verdict", urgent(error.message));

function showVerdict({ verdict, calls, detail }) {
  fill("verdict", badge(TONES[verdict], verdict), ` ${counted(calls, "call")} checked`, detail && make("pre", {}, detail));
}

$("load").onclick = () => {
  if (!isRunning) fill("verdict");
  call("load", { is_on: !isRunning }).catch(showError);
};
$("check").onclick = () => {
  fill("verdict", minor("Checking…"));
  call("check").then(showVerdict, showError);
};
