// Makes untrusted text safe to display, so that it can neither add lines nor reorder or hide characters.

/** Control, direction and other format characters. Emoji and some scripts need the two joiners between non-ASCII characters. */
const UNSAFE = /(?!(?<=[^\0-\x7f])[\u200c\u200d][^\0-\x7f])[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu;
const SHORT_ESCAPES = { "\n": "\\n", "\r": "\\r", "\t": "\\t" };

/** Return the text with each unsafe character written as in a JSON string, such as `\n` or `\u202e`. */
export function printable(text) {
  const escapeUnit = (unit) => `\\u${unit.charCodeAt(0).toString(16).padStart(4, "0")}`;
  return text.replace(UNSAFE, (found) => SHORT_ESCAPES[found] ?? found.split("").map(escapeUnit).join(""));
}
