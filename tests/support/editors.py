"""The ways in which editors and shells save one and the same text."""

from collections.abc import Callable

SAVED: dict[str, Callable[[str], bytes]] = {
    "plain": str.encode,
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "byte-order-mark": lambda text: text.encode("utf-8-sig"),
    "powershell": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "utf-16-be": lambda text: f"\ufeff{text}".encode("utf-16-be"),
    "utf-16-without-mark": lambda text: text.encode("utf-16-le"),
    "utf-32": lambda text: text.encode("utf-32"),
    "trailing-blanks": lambda text: text.replace("\n", "  \n").encode(),
    "trailing-tabs": lambda text: text.replace("\n", " \t\n").encode(),
    "empty-lines": lambda text: f"\n{text}".replace("\n", "\n\n").encode(),
    "no-final-newline": lambda text: text.rstrip("\n").encode(),
}
# What a file of variables, or a copy from a web page, leaves around a value.
WRAPPED = ["{} ", " {}", "{}\r", "{}\n", "\ufeff{}", '"{}"', "'{}'", '"{}"\r', "\u201c{}\u201d"]
