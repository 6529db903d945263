"""Late responses do not change the order of the page's parts."""

from pathlib import Path

from bitnexus.node import web

PREACT = Path(web.__path__[0]) / "vendor" / "preact.js"
SCRIPT = """
import { html, render } from "./preact.js";
const part = (name) => html`<i>${name}</i>`;
const Parts = ({ names }) => names.map((name) => name.length > 1
  ? html`<${Parts} names=${[...name]} />` : name === "-" ? null : part(name));
const shapes = ["a", "-", "ab", "-b", "a-", "abc", "--", "-bc"];
const wrong = [];
for (const first of shapes) for (const second of shapes) for (const third of shapes) {
  const place = document.createElement("div");
  const one = [first, "x", second];
  for (const names of [one, [third, "x", first], [second, third, "x"], one]) {
    render(html`<${Parts} names=${names} />`, place);
    const wanted = names.join("").replaceAll("-", "");
    if (place.textContent !== wanted) wrong.push(`${names}: ${place.textContent}`);
  }
}
window.wrong = wrong;
"""


def test_parts_keep_their_order_whatever_comes_and_goes(page):
    """A 2022 version of Preact reordered sibling components that have several roots or none."""
    answers = {"/": ("text/html", '<script type="module" src="script.js"></script>')}
    answers["/script.js"] = "text/javascript", SCRIPT
    answers["/preact.js"] = "text/javascript", PREACT.read_text()

    def answer(route):
        kind, body = answers[route.request.url.removeprefix("http://page.test")]
        route.fulfill(content_type=kind, body=body)

    page.route("http://page.test/**", answer)
    page.goto("http://page.test/")
    page.wait_for_function("window.wrong")
    assert [] == page.evaluate("window.wrong")
