// Draws the diagrams of a page of the manual's site. tools/manual.py loads this script after Mermaid.

// The site's theme can change at any time, so the diagrams keep a light background of their own.
for (const diagram of globalThis.document.querySelectorAll("pre.mermaid")) {
  diagram.style.cssText = "background: white; border-radius: 4px; padding: 1em 0; text-align: center";
}
globalThis.mermaid.initialize({ theme: "neutral", fontFamily: "sans-serif" });
