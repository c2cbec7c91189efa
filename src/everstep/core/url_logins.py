"""Removes passwords and tokens from the URLs in a text.

Every EverstepError (errors.py) and every log record (logs.py) passes through `without_login`. Other
code calls it only for what it prints, stores or sends by itself.
"""

import re

SECRET = "SECRET"
# Each pattern's first group stays, and the rest of its match is the secret.
URL_LOGINS = (
    # People leave `@` and `/` in a URL's password unescaped. `host:80/a@b` has no password.
    r"(://[^\s:/\[]*:)(?!\d+/)(?:(?!://)\S)+(?=@)",
    # A token may stand in the place of the user.
    r"(rediss?://)[^\s:/@]+(?=@)",
    r"(https?://)[^\s:/@]+(?=(?::SECRET|:)?@)",
)


def without_login(text: str) -> str:
    """Remove the password or token from each URL.

    The rest stays, so that a printed URL names the same directory. Azure has the container before
    the `@`.
    """
    if "://" not in text:
        return text
    marked = with_secrets_marked(text, URL_LOGINS)
    return re.sub(rf"(?<=://){SECRET}(:{SECRET}|:)?@|:{SECRET}(?=@)", "", marked)


def with_secrets_marked(text: str, patterns: tuple[str, ...]) -> str:
    """Put the word SECRET in place of what the patterns match after their first group."""
    for pattern in patterns:
        text = re.sub(pattern, rf"\g<1>{SECRET}", text, flags=re.IGNORECASE)
    return text
