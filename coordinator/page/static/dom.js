// Builds elements. Users' text (ids, URLs, values, reasons) is only ever inserted as text nodes.

export const $ = (id) => document.getElementById(id);

/** Make an element. Strings among the children become text. */
export function make(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children.filter((child) => child !== ""));
  return element;
}

/** Replace the children of an element, unless they are the same: that keeps the selection and the focus. */
export function fill(id, ...children) {
  const old = $(id);
  const fresh = old.cloneNode(false);
  fresh.append(...children);
  if (old.isEqualNode(fresh)) return;
  const nameOf = (element) => element.getAttribute("href") ?? element.getAttribute("aria-label");
  const focused = old.contains(document.activeElement) ? nameOf(document.activeElement) : null;
  old.replaceChildren(...fresh.childNodes);
  if (focused) [...old.querySelectorAll("a, button")].find((each) => nameOf(each) === focused)?.focus();
}

export function say(id, text) {
  if ($(id).textContent !== text) $(id).textContent = text;
}

export function fillList(id, items, otherwise) {
  fill(id, ...(items.length ? items : [make("li", { class: "minor" }, otherwise)]));
}

/** Return a link to the view that `parameters` select. */
export const link = (parameters, ...children) => make("a", { href: `#${new URLSearchParams(parameters)}` }, ...children);

export const minor = (...children) => make("span", { class: "minor" }, ...children);
export const urgent = (...children) => make("span", { class: "urgent" }, ...children);

/** Return a state in a word or two. `tone` is good, busy, idle, warn or bad. */
export const badge = (tone, ...children) => make("span", { class: `badge ${tone}` }, ...children);

/** Return the items with `separator` between them. */
export const joined = (items, separator = ", ") => items.flatMap((item, i) => (i ? [separator, item] : [item]));

/** Fill a description list with [name, value] pairs, except those without a value. */
export function fillFacts(id, facts) {
  const known = facts.filter(([, value]) => value);
  fill(id, ...known.flatMap(([name, value]) => [make("dt", {}, name), make("dd", {}, value)]));
}

/** A cell is a text, an element, or an array of them. The ARIA roles keep it a table for screen readers when
 * the style sheet changes its layout. */
export function fillTable(id, names, rows) {
  const header = names.map((name) => make("th", { role: "columnheader" }, name));
  const cell = (content, i) => make("td", { role: "cell", "data-name": names[i] }, ...[content].flat());
  fill(
    id,
    make("thead", { role: "rowgroup" }, make("tr", { role: "row" }, ...header)),
    make("tbody", { role: "rowgroup" }, ...rows.map((cells) => make("tr", { role: "row" }, ...cells.map(cell)))),
  );
}
