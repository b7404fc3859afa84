// The live view. This module polls for the present frame, and draws it or the one that the timeline selects.
//
//   server     requests, and the frames that arrive
//   memory     what survives a reload
//   language   English or Chinese; descriptions.js translates log entries
//   parts      what several sections show in the same way
//   picture    the nodes, their links and the sides of a partition
//   logs       the logs, side by side
//   faults     the buttons for faults and for the ack policy
//   store      put, get and the list of keys
//   load       the background load and its check
//   timeline   the events, and the choice of a past frame
//   guide      runs the scenarios
//   scenarios  their steps and texts
//   stage      what they do to the cluster, and wait for
//
// dom.js, refresh.js, time.js and page.css are those of the nodes' own page.

import { fill, make } from "./dom.js";
import { showFaultControls } from "./faults.js";
import { showCleanup } from "./guide.js";
import { showLoad } from "./load.js";
import { showLogs } from "./logs.js";
import { showPicture } from "./picture.js";
import { onReload, repeating } from "./refresh.js";
import { announceFrame, call } from "./server.js";
import { showStoreControls } from "./store.js";
import { addEvents, lastEventId, pastFrame } from "./timeline.js";

const REFRESH_MS = 100;

function show({ frame, events, first_event: firstEvent, load, is_cleaning_up: isCleaningUp }) {
  addEvents(events, firstEvent);
  announceFrame(frame);
  showPicture(pastFrame() ?? frame);
  showLogs(pastFrame() ?? frame);
  showFaultControls(frame);
  showStoreControls(frame);
  showLoad(load);
  showCleanup(isCleaningUp);
  showError("");
}

function showError(text) {
  fill("alerts", text && make("p", { class: "alert bad" }, text));
  document.body.classList.toggle("stale", Boolean(text));
}

const refresh = repeating(REFRESH_MS, {
  load: () => call("view", { after: lastEventId() }),
  show,
  fail: (error) => showError(error.message),
});

onReload(refresh);
document.addEventListener("visibilitychange", () => document.hidden || refresh());
addEventListener("hashchange", () => location.reload()); // the address of another run, which has other events
refresh();
