// The search form. Its fields are parameters of the URL fragment, and filters of the API.

import { $ } from "./dom.js";

const fields = () => [...$("filters").elements].filter((field) => field.name);
const isTime = (field) => field.type === "datetime-local";

/** A status may be spelt as on the command line. */
const valueOf = (parameters, name) => (parameters.get(name) ?? "").replaceAll("-", name === "status" ? " " : "-");

/** Return the API's filters for the parameters of a view. */
export function filterOf(parameters) {
  const given = fields().filter(({ name }) => parameters.get(name));
  return new URLSearchParams(given.map(({ name }) => [name === "id" ? "id_prefix" : name, valueOf(parameters, name)]));
}

export function showFilters(parameters) {
  for (const field of fields()) {
    const value = valueOf(parameters, field.name);
    field.value = value && isTime(field) ? localTime(value) : value;
  }
  $("cause-filter").hidden = !parameters.get("cause");
}

/** The API takes a time with a zone, or Unix seconds. */
function localTime(text) {
  const time = new Date(/^[\d.]+$/.test(text) ? text * 1000 : text);
  return new Date(time - time.getTimezoneOffset() * 60_000).toJSON()?.slice(0, 19) ?? "";
}

/** Go to the view that the form describes, and return its parameters. */
export function submitFilters() {
  const shown = new URLSearchParams(location.hash.slice(1));
  function entered(field) {
    if (isTime(field)) return field.value && new Date(field.value).toISOString();
    return field.value === shown.get(field.name) ? field.value : field.value.trim(); // a link may have an exact tag
  }
  const parameters = new URLSearchParams(fields().map((field) => [field.name, entered(field)]).filter(([, value]) => value));
  location.hash = parameters;
  return parameters;
}
