"""Puts the word SECRET in place of passwords and tokens, in text that leaves this machine.

A secret is recognized by its name, or by its place in a URL. Commands with hidden values are shown
for people to paste, so harmless names such as `--eos-token` and `--text-key` must not match.
"""

import hashlib
import re
import sys
from collections.abc import Iterable

from everstep.core.url_logins import SECRET, URL_LOGINS, with_secrets_marked

_SERVICES = "hf|hub|huggingface|wandb|comet|neptune|mlflow|openai|aws|gh|github|gitlab|slack"
_PURPOSES = "auth|access|api|secret|private|account|session|security|refresh|bearer|sas"
_ENDING = (
    rf"(?:(?:{_SERVICES}|{_PURPOSES})[-_.]?(?:token|key)"
    r"|secret|password|passwd|passphrase|pwd|db[-_.]pass|webhook(?:[-_]url)?)"
)
_NAME = re.compile(rf"[-+]*(?:[\w./@-]*{_ENDING}|token|pass)", re.IGNORECASE)
# `--use-auth-token` has no value, so the word after it is the next option.
_OPTION = re.compile(r"--[a-z][a-z\d_.-]*")
# Each pattern's first group stays, and the rest of its match is the secret.
_PARAMETER = r"(?:key|sig|auth|[\w-]*(?:token|signature|credential))="
_WITHIN_URLS = (
    *URL_LOGINS,
    rf"([?&]{_PARAMETER})[^\s&,'\"`]+",
    r"(hooks\.slack\.com/|discord(?:app)?\.com/api/webhooks/|\.webhook\.office\.com/)[^\s'\"`]+",
)
_WITHIN_TEXT = (
    *_WITHIN_URLS,
    rf"(#{_PARAMETER})[^\s&,'\"`]+",
    # These are for connection strings, commands within an argument, JSON, YAML and HTTP
    # headers.
    rf"((?:{_ENDING}|(?<![\w-])(?:--)?token)=['\"]?)[^\s&;'\"`]+",
    rf"((?<![\w-])--(?:[\w.-]*{_ENDING}|token)(?:['\"],)? +['\"]?)[^\s'\"`-][^\s'\"`]*",
    rf"((?:{_ENDING}|['\"]token)['\"]: *['\"])[^'\"\n]+",
    rf"([{{,] *[\w.-]*{_ENDING}: +)[^\s,}}]+",
    r"(authorization['\"]?[:=] *['\"]?\w+ |x-api-key: *)[^\s'\"`]+",
)


def redacted(text: str) -> str:
    """Hide the secrets in any text, such as the message of a script's exception."""
    return with_secrets_marked(text, _WITHIN_TEXT)


def without_url_secrets(text: str) -> str:
    """Hide the passwords and signatures of URLs. The log must keep a dashboard's `#key=`."""
    return with_secrets_marked(text, _WITHIN_URLS)


def redacted_words(words: Iterable[str]) -> list[str]:
    """Hide the secrets among the words of a command line."""
    shown = []
    previous = ""
    for word in words:
        name, equals, _ = word.partition("=")
        is_option = _OPTION.fullmatch(name) is not None
        if previous.startswith("-") and _NAME.fullmatch(previous) and not is_option:
            shown.append(SECRET)
        elif equals and _NAME.fullmatch(name):
            shown.append(f"{name}={SECRET}")
        else:
            shown.append(redacted(word))
        previous = word
    return shown


def command_digest() -> str:
    """Return a digest of this script's path and arguments, which tells two jobs apart."""
    return hashlib.sha256(ascii(redacted_words(sys.argv)).encode()).hexdigest()[:16]
