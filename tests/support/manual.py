"""Reads the examples of the manual. A page is named by its path from `docs/`."""

import re
from pathlib import Path

from tests.house_rules import ROOT

DOCS = ROOT / "docs"


def text_of(page, heading=None):
    """Return a page, or its text from `heading` to the next heading of any level."""
    text = (DOCS / page).read_text("utf-8")
    return re.search(rf"(?ms)^#+ {heading}\n(.*?)(?=^##+ |\Z)", text)[1] if heading else text


def section_of(page, heading):
    """Return the text below a second-level heading, with its subsections."""
    return re.search(rf"(?ms)^## {heading}\n(.*?)(?=^## |\Z)", text_of(page))[1]


def examples(page, language, heading=None):
    """Return the code blocks in `language`. Fail without any, so that no edit can empty a test."""
    return examples_in(text_of(page, heading), language)


def examples_in(text, language):
    found = [code for _, code in code_blocks(text, language)]
    assert found, f"no {language} example in: {text[:200]}"
    return found


def code_blocks(text, languages):
    """Return the language and the code of each block in one of `languages`, such as `sh|python`."""
    return re.findall(rf"(?s)```({languages})\n(.*?)```", text)


def write_files(text):
    """Write each file that `text` shows below its name to the current directory."""
    for name, content in re.findall(r"(?s)`(\w+\.\w+)`:\n\n```(?:csv|text)\n(.*?)```", text):
        Path(name).write_text(content)
