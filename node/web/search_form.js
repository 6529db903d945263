// The form that searches transfers or accounts by metadata and by further fields.

import { html } from "./html.js";
import { InputError } from "./amount_input.js";
import { ErrorNote, useAction } from "./components.js";

const METADATA = "metadata.";

/** Return the filters of an address that make a search. They have the names of the API's parameters. */
export const searchIn = (filters, { fields }) => Object.fromEntries(Object.entries(filters)
  .filter(([name, value]) => name.startsWith(METADATA) || (value && fields.some(([field]) => field === name))));

/**
 * Each of `fields` has a parameter's name, a label, the input's attributes, and optionally a function that reads the typed text.
 *
 * The inputs are uncontrolled, so that a poll cannot erase them.
 */
export function SearchForm({ of: { title: formTitle, summary, exampleKey, fields }, search, onSearch }) {
  const [submit, , problem] = useAction((event) => {
    event.preventDefault();
    onSearch(readForm(new FormData(event.target), fields));
  });
  const isSearch = Object.keys(search).length > 0;
  const keys = Object.keys(search).filter((name) => name.startsWith(METADATA));
  return html`
    <details class="fold screen-only" open=${isSearch}><summary>${summary}</summary>
      <form class="filters period search-fields" aria-label=${formTitle} autocomplete="off" onSubmit=${submit}>
        ${(keys.length > 0 ? keys : [METADATA]).map((name) => html`
          <label>Metadata key<input type="text" name="key" placeholder=${exampleKey} defaultValue=${name.slice(METADATA.length)} /></label>
          <label>Metadata value<input type="text" name="value" defaultValue=${search[name]} /></label>`)}
        ${fields.map(([name, title, attributes]) => (attributes.type === "checkbox"
          ? html`<label class="tick"><input type="checkbox" name=${name} value="true" defaultChecked=${search[name] === "true"} /> ${title}</label>`
          : html`<label>${title}<input name=${name} ...${attributes} defaultValue=${search[name]} /></label>`))}
        <p class="take-away"><button class="main">Search</button>
          ${isSearch && html`<button type="button" class="link" onClick=${() => onSearch({})}>Show all</button>`}</p>
      </form>
      ${problem && html`<${ErrorNote} problem=${problem} />`}
    </details>`;
}

/** Convert the form's fields to filters. Throws InputError. */
function readForm(form, fields) {
  const search = Object.fromEntries(fields.map(([name]) => [name, form.get(name)?.trim() ?? ""]));
  for (const [name, , , read = String] of fields) search[name] &&= read(search[name]);
  const values = form.getAll("value");
  form.getAll("key").forEach((key, place) => {
    const [name, value] = [key.trim(), values[place].trim()];
    if (!name !== !value || METADATA + name in search) throw new InputError("Enter each metadata key once, with its value.");
    if (name) search[METADATA + name] = value;
  });
  return search;
}

/** Throw InputError if a metadata key has no value. A request omits empty values, so the node would not apply that filter. */
export function checkMetadata(query) {
  if (Object.keys(query).some((name) => name.startsWith(METADATA) && !query[name])) throw new InputError("Enter a value for each metadata key.");
}
