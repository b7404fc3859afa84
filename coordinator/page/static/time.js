// Times and durations as text. They are relative to the node's clock, since the browser's may differ.

/** The node's time at its last response. */
export let now = Date.now();

export function setNow(time) {
  now = time;
}

export function duration(ms) {
  if (ms < 1000) return `${Math.max(Math.round(ms), 0)} ms`;
  if (ms < 10_000) return `${Math.round(ms / 100) / 10} s`;
  const seconds = Math.round(ms / 1000);
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 86_400) return `${Math.floor(seconds / 3600)} h ${Math.floor((seconds % 3600) / 60)} min`;
  return `${Math.floor(seconds / 86_400)} d ${Math.floor((seconds % 86_400) / 3600)} h`;
}

export function ago(time) {
  const seconds = Math.round((now - Date.parse(time)) / 1000);
  return seconds > 0 ? `${duration(seconds * 1000)} ago` : "just now";
}

export function until(time) {
  const left = Date.parse(time) - now;
  return left > 0 ? `in ${duration(Math.ceil(left / 1000) * 1000)}` : "now";
}

/** Say when a call is attempted next. One that a circuit breaker may hold is not simply due "now". */
export function whenAttempted(time, mayWaitForProbe) {
  return mayWaitForProbe && Date.parse(time) < now ? "waits for a probe, or is running" : until(time);
}

export function clock(time, withMs = false) {
  const date = new Date(time);
  const text = date.toTimeString().slice(0, 8);
  const day = [date.getFullYear(), date.getMonth() + 1, date.getDate()].map((n) => String(n).padStart(2, "0")).join("-");
  const isToday = date.toDateString() === new Date(now).toDateString();
  const ms = withMs ? `.${String(date.getMilliseconds()).padStart(3, "0")}` : "";
  return `${isToday ? "" : `${day} `}${text}${ms}`;
}
