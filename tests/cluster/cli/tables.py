"""Parses the tables that commands print or export."""

import csv
import io
import re

from python_calamine import CalamineWorkbook


def cells(result):
    return [re.split(r" {2,}", line.strip()) for line in result.stdout.splitlines()]


def csv_rows(text):
    return list(csv.DictReader(io.StringIO(text, newline="")))


def sheet_rows(file):
    header, *rows = (
        CalamineWorkbook.from_path(file).get_sheet_by_index(0, load_merged_cells=False).to_python()
    )
    return [dict(zip(header, row, strict=True)) for row in rows]
