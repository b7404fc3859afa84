// The view of workflow functions with their queues, and of the live workers.

import { get } from "./api.js";
import { $, badge, fillTable, link, minor, urgent } from "./dom.js";
import { ago } from "./time.js";

const STATES = ["running", "waiting", "queued", "halted"];

export const workersView = {
  id: "workers",
  title: () => "Workers",
  load: () => Promise.all([get("/v1/functions"), get("/v1/workers")]),
  show([{ functions, more: moreFunctions }, { workers, more: moreWorkers }]) {
    const unservedFirst = functions.toSorted((a, b) => b.unserved - a.unserved);
    const names = ["Function", "Service", "Workers", "Running", "Waiting", "Queued", "Halted", "Limits and schedules"];
    fillTable("functions", names, unservedFirst.map(functionCells), "No service has defined a workflow.");
    const columns = ["Worker", "Service", "Host", "Running", "Heartbeat", "Functions"];
    fillTable("live", columns, workers.map(workerCells), "No worker is alive.");
    $("workers-more").hidden = !(moreFunctions || moreWorkers);
  },
};

function functionCells(load) {
  const { service, function: name, at_once: atOnce, per_minute: perMinute, schedules } = load;
  const count = (state) => {
    if (!load[state]) return minor("0");
    const text = load[state].toLocaleString();
    return link({ service, function: name, state }, state === "halted" ? urgent(text) : text);
  };
  const notes = [atOnce && `${atOnce} at once`, perMinute && `${perMinute} a minute`, schedules && "scheduled"];
  return [
    link({ service, function: name }, name || "(unknown)"),
    service,
    load.unserved ? badge("bad solid", "no worker") : `${load.workers}`,
    ...STATES.map(count),
    minor(notes.filter(Boolean).join(", ")),
  ];
}

function workerCells({ id, service, host, running, last_heartbeat: heartbeat, functions }) {
  return [id, service, host, running.toLocaleString(), minor(ago(heartbeat)), functions?.join(", ") ?? minor("any")];
}
