"""Decodes text files with byte order marks, UTF-16, CRLF line endings or a named code page.

UTF-8, UTF-16 and UTF-32 are detected automatically. Legacy code pages cannot be distinguished
reliably, so they are never guessed. Instead, the error shows a sample decoded with the most likely
code pages, so that the user can specify the right one.
"""

from __future__ import annotations

import codecs
import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path
    from typing import BinaryIO

UTF_8: Final = "utf-8"
_BOM: Final = "\ufeff"
_BOMS: Final = (
    (codecs.BOM_UTF8, UTF_8),
    (codecs.BOM_UTF32_LE, "utf-32-le"),  # must precede UTF-16, whose BOM is a prefix of this one
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_WITHOUT_BOM: Final = {
    (False, True, False, True): "utf-16-le",
    (True, False, True, False): "utf-16-be",
}
"""Maps the pattern of zeros in the first four bytes to a UTF-16 encoding. Assumes ASCII text."""
_LIKELY: Final = ("cp1252", "cp850", "cp1250", "cp1251", "mac-roman", "cp932", "gb18030")
_JAPANESE: Final = {
    # Two consecutive kana or common kanji, or a word in half-width katakana.
    "cp932": rb"(?:[\x82\x83\x88-\x98][\x40-\xfc]){2}|[\xb1-\xbf][\xa6-\xdf]*[\xde\xdf]",
    # Chinese text is valid EUC-JP too, but has no kana.
    "euc_jp": rb"(?:[\xa4\xa5][\xa1-\xf6]|\xa1\xbc){2}",
}
"""The byte sequences that are typical of Japanese text in each encoding."""
_DOUBLE_BYTE: Final = {
    # Korean text is valid GB18030 too, but Chinese text has characters beyond the Hangul of cp949.
    "cp949": (b"\xb0\xa1", b"\xc8\xfe"),
    "gb18030": (b"\xb0\xa1", b"\xd7\xf9"),
    "cp950": (b"\xa4\x40", b"\xc6\x7e"),
}
"""The range of the common characters in the Korean and the two Chinese encodings."""
_WHOLE_WORD: Final = re.compile(r"[^\x00-\x7f]{2}|(?<![a-zA-Z])[^\x00-\x7f](?![a-zA-Z])")
"""Does not match the single accented letters of a Latin script."""
_NOT_CYRILLIC: Final = re.compile(rb"[\x80-\xbf]")
"""The Russian alphabet of cp1251 starts above these bytes."""
_PRIVATE_USE: Final = re.compile(r"[\ue000-\uf8ff]")
_SAMPLE_BYTES: Final = 1 << 16
_SHOWN_READINGS: Final = 4
_SHOWN_CHARACTERS: Final = 12
_READ_BYTES: Final = 1 << 20
_BINARY_FORMATS: Final = (
    (b"\x1f\x8b", "the file is compressed with gzip; decompress it first"),
    (b"PK\x03\x04", "the file is a ZIP archive or a workbook, not text"),
    (b"%PDF", "the file is a PDF document, not text"),
)


class TextFileError(ValueError):
    """The input is not text, or is not in the detected or specified encoding."""

    def __init__(
        self, detail: str, *, is_encoding: bool = False, likely: tuple[str, ...] = ()
    ) -> None:
        super().__init__(detail)
        self.is_encoding = is_encoding
        """True if specifying another encoding may help."""
        self.likely = likely
        """The encodings to try, the likeliest first."""


def read_text(file: Path, encoding: str | None = None) -> str:
    """Read a small text file and normalize its line endings. Raises OSError or TextFileError."""
    return decode_text(file.read_bytes(), encoding)


def decode_text(data: bytes, encoding: str | None = None) -> str:
    r"""Decode `data`, strip any byte order mark and convert line endings to \n.

    Raises:
        TextFileError: the data is not text in the detected or specified encoding.
    """
    decoder = _Decoder(data, encoding)
    text = decoder.decode(data, is_last=True)
    return text.replace("\r\n", "\n").replace("\r", "\n")


def utf8_chunks(stream: BinaryIO, encoding: str | None = None) -> Iterator[bytes]:
    """Yield a stream as UTF-8 chunks without a byte order mark. Raises TextFileError.

    Line endings are not converted.
    """
    chunk = stream.read(_READ_BYTES)
    decoder = _Decoder(chunk, encoding)
    while chunk:
        following = stream.read(_READ_BYTES)
        if decoder.is_plain and chunk.isascii():
            yield chunk
        else:
            yield decoder.decode(chunk, is_last=not following).encode()
        decoder.line += chunk.count(b"\n")
        chunk = following


def utf8_lines(stream: BinaryIO, encoding: str | None = None) -> Iterator[bytes]:
    """Yield the lines of a stream as UTF-8, including their line endings."""
    rest = b""
    for chunk in utf8_chunks(stream, encoding):
        *whole, rest = (rest + chunk).split(b"\n")
        for line in whole:
            yield line + b"\n"
    if rest:
        yield rest


class _Decoder:
    """An incremental decoder whose errors include the line number."""

    def __init__(self, head: bytes, encoding: str | None) -> None:
        """Detect the encoding from the first bytes, `head`, unless `encoding` is given."""
        self.line = 1
        self._is_named = encoding is not None
        self._encoding = _known(encoding) if encoding is not None else _encoding_of(head)
        self._decoder = codecs.getincrementaldecoder(self._encoding)()
        self._is_begun = False

    @property
    def is_plain(self) -> bool:
        """True if the encoding is UTF-8 and no partial character is buffered."""
        return self._encoding == UTF_8 and self._decoder.getstate()[0] == b""

    def decode(self, data: bytes, *, is_last: bool) -> str:
        """Decode the next chunk. Raises TextFileError."""
        try:
            text = self._decoder.decode(data, is_last)
        except UnicodeDecodeError as error:
            raise self._explain(error) from error
        if not self._is_begun:
            text = text.lstrip(_BOM)  # some tools write two byte order marks
            self._is_begun = bool(text)
        return text

    def _explain(self, error: UnicodeDecodeError) -> TextFileError:
        data, start = error.object, error.start
        line = self.line + data.count(b"\n", 0, start)
        where = f"line {line}: byte 0x{data[start]:02x}"
        if self._is_named or self._encoding != UTF_8:
            return TextFileError(f"{where} is not valid {self._encoding}", is_encoding=True)
        rest = data[data.rfind(b"\n", 0, start) + 1 :][:_SAMPLE_BYTES]
        asian = _chinese_or_korean(rest)
        if (japanese := _japanese(rest)) and not (asian and japanese[0] == "cp932"):
            name, sample = japanese
            detail = f"{where} is not UTF-8 text. It appears to be Japanese: {sample!r} in {name}"
            return TextFileError(detail, is_encoding=True, likely=(name,))
        around = data[max(0, start - _SHOWN_CHARACTERS) : start + _SHOWN_CHARACTERS]
        around = max(around.splitlines(), key=lambda part: not part.isascii())
        asian |= dict([japanese] if japanese else [])
        # Latin scripts have single accented letters, and other scripts have whole words.
        likely = ["cp1252", "cp1250"]
        if re.search(rb"[\x80-\xff]{4}", around):
            is_cyrillic = re.search(rb"[\xe0-\xff]{3}", around) or not _NOT_CYRILLIC.search(rest)
            likely = ["cp1251", "gb18030"] if is_cyrillic else ["gb18030", "cp1251"]
        shown = {name: f"{text!r} in {name}" for name, text in asian.items()}
        if likely[0] == "cp1251":  # Cyrillic words are often valid double-byte text too.
            shown = {"cp1251": f"{around.decode('cp1251', 'replace').strip()!r} in cp1251"} | shown
        others = (
            f"{text.strip()!r} in {'/'.join(names)}"
            for text, names in _readings(around).items()
            if shown.keys().isdisjoint(names)
        )
        readings = "; ".join([*shown.values(), *others])
        detail = f"{where} is not UTF-8 text. The text around it reads {readings}"
        return TextFileError(
            detail, is_encoding=True, likely=tuple(dict.fromkeys([*shown, *likely]))
        )


def _japanese(data: bytes) -> tuple[str, str] | None:
    """Return the encoding and the first words, if `data` is Japanese text."""
    for name, words in _JAPANESE.items():
        try:
            text = codecs.getincrementaldecoder(name)().decode(data)
        except UnicodeDecodeError:
            continue
        foreign = [one for one in text if not one.isascii()]
        # Text in other encodings mostly decodes to the rare kanji of JIS level 2.
        rare = sum(
            one.encode("cp932", "replace") > b"\x98\x72" for one in foreign if one < "\uff00"
        )
        if re.search(words, data) and rare <= len(foreign) // 10:
            return name, _first_words(text)
    return None


def _chinese_or_korean(data: bytes) -> dict[str, str]:
    """Return the first words in each such encoding that gives mostly common characters."""
    found = {}
    for name, (first, last) in _DOUBLE_BYTE.items():
        try:
            text = codecs.getincrementaldecoder(name)().decode(data)
        except UnicodeDecodeError:
            continue
        letters = [one for one in text if one.isalpha() and not one.isascii()]
        common = sum(first <= one.encode(name) <= last for one in letters)
        # Traditional characters are rare in GB18030, whereas Korean text has only Hangul.
        is_common = common == len(letters) if name == "cp949" else 4 * common > len(letters)
        if letters and is_common and _WHOLE_WORD.search(text) and not _PRIVATE_USE.search(text):
            found[name] = _first_words(text)
    return found


def _first_words(text: str) -> str:
    start = next(at for at, one in enumerate(text) if not one.isascii())
    return text[start:][:_SHOWN_CHARACTERS].splitlines()[0]


def _readings(part: bytes) -> dict[str, list[str]]:
    """Decode `part` with the likeliest code pages, and group the code pages by decoded text."""
    readings: dict[str, list[str]] = {}
    for name in _LIKELY:
        text = part.decode(name, "replace")
        if text.isprintable() and "\ufffd" not in text:
            if text not in readings and len(readings) == _SHOWN_READINGS:
                break
            readings.setdefault(text, []).append(name)
    return readings or {repr(part): ["an unknown encoding"]}


def _known(encoding: str) -> str:
    try:
        name = codecs.lookup(encoding).name
        "".encode(name)  # rejects bytes-to-bytes codecs such as base64
    except LookupError as error:
        raise TextFileError(f"unknown encoding {encoding!r}", is_encoding=True) from error
    return name


def _encoding_of(head: bytes) -> str:
    """Detect the encoding from the first bytes. Raises TextFileError for binary data."""
    for beginning, detail in _BINARY_FORMATS:
        if head.startswith(beginning):
            raise TextFileError(detail)
    for mark, encoding in _BOMS:
        if head.startswith(mark):
            return encoding
    zeros = tuple(byte == 0 for byte in head[:4])
    if zeros in _WITHOUT_BOM:
        return _WITHOUT_BOM[zeros]
    if b"\0" in head:
        raise TextFileError("the file contains NUL bytes, so it is binary or damaged")
    return UTF_8
