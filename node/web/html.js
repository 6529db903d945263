// The explorer's template tag: htm, with the control and direction characters of every displayed value escaped.

import { html as template } from "./vendor/preact.js";
import { printable } from "./printable.js";

const escapersByTemplate = new WeakMap();

export function html(strings, ...values) {
  if (!escapersByTemplate.has(strings)) escapersByTemplate.set(strings, values.map((_, place) => escaperAfter(strings.slice(0, place + 1).join(""))));
  return template(strings, ...escapersByTemplate.get(strings).map((escape, place) => escape(values[place])));
}

/** Return the function that escapes the value after `markup`. Links, form values and other properties keep their exact text. */
function escaperAfter(markup) {
  if (/<pre[^<>]*>$/.test(markup)) return (text) => text.split("\n").map(printable).join("\n");
  const isInTag = markup.lastIndexOf("<") > markup.lastIndexOf(">");
  return !isInTag || /\s(title|aria-label)=("[^"]*)?$/.test(markup) ? escapeContent : (value) => value;
}

function escapeContent(value) {
  if (Array.isArray(value)) return value.map(escapeContent);
  return typeof value === "string" ? printable(value) : value;
}
