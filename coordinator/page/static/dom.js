// Builds elements. Users' text (ids, URLs, values, reasons) is only ever inserted as text nodes.

export const $ = (id) => document.getElementById(id);

// Control characters, except for tab and line feed, and those that change the direction of the text after them.
const UNPRINTABLE = /(?![\t\n])[\p{Control}\p{Bidi_Control}]/gu;

const printable = (text) => text.replace(UNPRINTABLE, (found) => `\\u${found.charCodeAt(0).toString(16).padStart(4, "0")}`);

/** Make an element. Strings among the children become text. */
export function make(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children.filter((child) => child !== "").map((child) => (child instanceof Node ? child : printable(`${child}`))));
  return element;
}

/** Replace the children of an element. What is the same stays, and so keeps its selection, its focus and its
 * event handlers. So the attributes of a button must tell what it acts on. */
export function fill(id, ...children) {
  patch($(id), make("div", {}, ...children));
}

function patch(old, fresh) {
  const wanted = [...fresh.childNodes];
  wanted.forEach((node, i) => {
    const present = old.childNodes[i];
    if (!present) old.append(node);
    else if (hasSameTag(present, node)) patch(present, node);
    else if (!present.isEqualNode(node)) present.replaceWith(node);
  });
  while (old.childNodes.length > wanted.length) old.lastChild.remove();
}

/** Whether a disclosure is open is the reader's choice, and no difference. */
function hasSameTag(one, other) {
  if (!(one instanceof Element) || one.nodeName !== other.nodeName) return false;
  const names = [...one.getAttributeNames(), ...other.getAttributeNames()];
  return names.every((name) => name === "open" || one.getAttribute(name) === other.getAttribute(name));
}

export function say(id, text) {
  const shown = printable(text);
  if ($(id).textContent !== shown) $(id).textContent = shown;
}

export function fillList(id, items, otherwise) {
  fill(id, ...(items.length ? items : [make("li", { class: "minor" }, otherwise)]));
}

/** Return a link to the view that `parameters` select. */
export const link = (parameters, ...children) => make("a", { href: `#${new URLSearchParams(parameters)}` }, ...children);

export const minor = (...children) => make("span", { class: "minor" }, ...children);
export const code = (text) => make("code", {}, text);
export const urgent = (...children) => make("span", { class: "urgent" }, ...children);

/** Return a state in a word or two. `tone` is good, busy, idle, warn or bad. */
export const badge = (tone, ...children) => make("span", { class: `badge ${tone}` }, ...children);

/** Return the items with `separator` between them. */
export const joined = (items, separator = ", ") => items.flatMap((item, i) => (i ? [separator, item] : [item]));

/** Return an element that opens on a click. `key` tells it from another one in the same place. */
export function disclosure(key, isOpen, summary, ...content) {
  return make("details", { "data-key": key, ...(isOpen && { open: "" }) }, make("summary", {}, ...summary), ...content);
}

/** Return a number with its noun, in the singular or the plural. */
export const counted = (number, one, many = `${one}s`) => `${number.toLocaleString()} ${number === 1 ? one : many}`;

/** Fill a description list with [name, value] pairs, except those without a value. */
export function fillFacts(id, facts) {
  const known = facts.filter(([, value]) => value);
  fill(id, ...known.flatMap(([name, value]) => [make("dt", {}, name), make("dd", {}, ...[value].flat())]));
}

/** A name is a text or an element, and a cell may also be an array of them.
 * The ARIA roles keep it a table for screen readers when the style sheet changes its layout. */
export function fillTable(id, names, rows, otherwise = "") {
  if (!rows.length) return fill(id, make("caption", { class: "minor" }, otherwise));
  const header = names.map((name) => make("th", { role: "columnheader" }, name));
  const cell = (content, i) => make("td", { role: "cell", "data-name": names[i].textContent ?? names[i] }, ...[content].flat());
  return fill(
    id,
    make("thead", { role: "rowgroup" }, make("tr", { role: "row" }, ...header)),
    make("tbody", { role: "rowgroup" }, ...rows.map((cells) => make("tr", { role: "row" }, ...cells.map(cell)))),
  );
}
