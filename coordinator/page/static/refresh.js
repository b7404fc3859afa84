// Keeps what the page shows up to date.

import { Declined } from "./dialog.js";

/** Reload the current view now, and return a promise of that. */
export let reload;

export function onReload(refresh) {
  reload = refresh;
}

/** Return a function that calls `load` now, and then periodically while the page is visible. It passes the
 * result to `show`, or the error to `fail`, unless a later call has begun meanwhile. */
export function repeating(intervalMs, { load, show, fail }) {
  let timer = 0;
  let runs = 0;
  return async function run() {
    clearTimeout(timer);
    const number = ++runs;
    const [{ status, value, reason }] = await Promise.allSettled([load()]);
    if (number !== runs) return;
    if (!(reason instanceof Declined)) timer = setTimeout(() => document.hidden || run(), intervalMs);
    if (status === "fulfilled") show(value);
    else fail(reason);
  };
}
