// The explorer's template tag: htm, with the control and direction characters of every displayed value escaped.

import { html as template } from "./vendor/preact.js";
import { printable } from "./printable.js";

/** A line break within a template's text. htm removes only the line breaks next to a tag or a value. */
const WRAPPED_LINE = /(?<=[^\s>])\s*\n\s*(?=[^\s<])/g;
const preparedTemplates = new WeakMap();

export function html(strings, ...values) {
  if (!preparedTemplates.has(strings)) preparedTemplates.set(strings, prepare(strings));
  const { unwrapped, escapers } = preparedTemplates.get(strings);
  return template(unwrapped, ...values.map((value, place) => escapers[place](value)));
}

/** A template's own text can become a value of another template, which would escape its line breaks. */
const prepare = (strings) => ({
  unwrapped: strings.map((text) => text.replace(WRAPPED_LINE, " ")),
  escapers: strings.map((_, place) => escaperAfter(strings.slice(0, place + 1).join(""))),
});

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
