"""Keep the secrets of the configuration out of the API's documents (ADR 0030). Pure."""

from __future__ import annotations

import re

from hafw.base.ipc.untrusted import file_line

SECRET_KEYS = frozenset({"command", "endpoint", "password_file", "run", "url", "webhook"})
"""The keys of cluster.yaml and policy.yaml whose values may contain a password or a token."""
_SERVICE_COMMANDS = ("check", "reload", "status")
"""These keys hold a command only where their value is text."""
_AFTER_SCHEME = re.compile(r"(?<=://)\S+")
_STRING_OR_COMMENT = re.compile(r'("[^"\n]*")|#.*')


def without_urls(text: str) -> str:
    """Hide all but the scheme of each URL. Any other part can be a credential."""
    return _AFTER_SCHEME.sub("(hidden)", text)


def without_nft_comments(text: str) -> str:
    """Remove the ``#`` comments and the URLs from text in nft syntax."""
    return without_urls(_STRING_OR_COMMENT.sub(r"\1", text)).rstrip()


class Redactor:
    """A formatter of parsed YAML values that replaces each secret with a number.

    Equal secrets get the same number, so a diff shows that a secret has changed. A hash would
    let the reader test guesses.
    """

    def __init__(self) -> None:
        self._numbers: dict[str, int] = {}

    def hidden(self, secret: object) -> str:
        """Return the placeholder of a secret."""
        return f"(hidden {self._numbers.setdefault(repr(secret), len(self._numbers) + 1)})"

    def format(self, key: str, value: object) -> str:
        """Return the value of a key as one line in YAML's flow style."""
        if isinstance(value, dict):
            pairs = (f"{name}: {self.format(name, item)}" for name, item in value.items())
            return f"{{{', '.join(pairs)}}}"
        if key in SECRET_KEYS or (key in _SERVICE_COMMANDS and isinstance(value, str)):
            return self.hidden(value)
        if isinstance(value, list):
            return f"[{', '.join(self.format(key, item) for item in value)}]"
        if isinstance(value, bool):
            return str(value).lower()
        text = "null" if value is None else str(value)
        return file_line(_AFTER_SCHEME.sub(lambda found: self.hidden(found[0]), text))
