"""The ways in which editors and shells save one and the same text."""

from collections.abc import Callable

SAVED: dict[str, Callable[[str], bytes]] = {
    "plain": str.encode,
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "byte-order-mark": lambda text: text.encode("utf-8-sig"),
    "trailing-blanks": lambda text: text.replace("\n", "  \n").encode(),
    "empty-lines": lambda text: f"\n{text}".replace("\n", "\n\n").encode(),
    "no-final-newline": lambda text: text.rstrip("\n").encode(),
}
OTHER_ENCODINGS = ("utf-16", "utf-16-le", "utf-16-be", "utf-32")
# What a file of variables, or a copy from a web page, leaves around a value.
WRAPPED = ["{} ", " {}", "{}\r", "{}\n", "\ufeff{}", '"{}"', "'{}'", '"{}"\r', "\u201c{}\u201d"]
