// The list of schedules, with their buttons.

import { post } from "./api.js";
import { question } from "./dialog.js";
import { $, fill, link, make, minor } from "./dom.js";
import { act } from "./notice.js";
import { until } from "./time.js";

/** Return the list item of a schedule. Its link leads to the workflows that it has started. */
function scheduleItem({ name, service, workflow, cron, zone, next, paused_by: by }) {
  const change = (how, text, attributes = {}) => {
    const button = make("button", { type: "button", "aria-label": `${text} ${name}`, ...attributes }, text);
    button.onclick = () => act(() => changeSchedule(name, how));
    return button;
  };
  const toggle = next ? change("pause", "Pause") : change("resume", "Resume");
  return make(
    "li",
    {},
    link({ tag: name }, name),
    minor(`${workflow} of ${service}, ${cron} (${zone})`),
    make("span", { class: next ? "" : "urgent" }, next ? `starts ${until(next)}` : `paused by ${by}`),
    make("span", { class: "actions" }, toggle, change("remove", "Remove", { class: "danger" })),
  );
}

async function changeSchedule(name, how) {
  if (how === "remove") {
    const meaning = "It starts no more workflows. A service whose code still defines it creates it again when it starts.";
    await question({ title: `Remove the schedule ${name}?`, text: [make("p", {}, meaning)], yes: "Remove" });
  }
  const answer = await post(`/v1/schedules/${encodeURIComponent(name)}/${how}`);
  return [`${name} ${{ pause: "is paused", resume: "was resumed", remove: "was removed" }[how]}.`, answer];
}

export function showSchedules({ schedules }) {
  $("schedules-section").hidden = !schedules.length;
  fill("schedules", ...schedules.map(scheduleItem));
}
