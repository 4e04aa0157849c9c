"""A thin ctypes binding to libnftables.so.1, for the calling thread's network namespace.

One document is one transaction, which takes effect completely or not at all. Errors in JSON have
no position (``internal:0:0-0``), so a caller finds the refused command by sending fewer commands.
If the JSON parser refuses a document, libnftables also tries it as text; that second error message
is dropped.
"""

from __future__ import annotations

import ctypes
import errno
import json
import os
import re
from collections.abc import Iterator
from typing import Any, Self

import msgspec

from hafw.base.errors import KernelError

LIBRARY = "libnftables.so.1"
_OUTPUT_JSON = 1 << 4  # nftables/libnftables.h: NFT_CTX_OUTPUT_JSON
_UNKNOWN_PROTOCOL = "Could not resolve protocol name"
PROTOCOL_NUMBERS = {
    "igmp": 2, "ipencap": 4, "tcp": 6, "udp": 17, "gre": 47, "esp": 50, "ah": 51,
    "ospf": 89, "pim": 103, "vrrp": 112, "sctp": 132,
}  # fmt: skip
_L4PROTO = {"meta": {"key": "l4proto"}}
_POSITION = re.compile(r"^internal:0:0-0: (Error: )?", re.MULTILINE)


class NftError(KernelError):
    """An error from libnftables. `message` is nft's own text.

    `errno` is the kernel's if the text names one, and otherwise EINVAL.
    """

    def __init__(self, message: str, request: str, target: str, hint: str | None = None) -> None:
        self.message = message
        number = next(
            (n for n in errno.errorcode if message.endswith(os.strerror(n))), errno.EINVAL
        )
        if number == errno.EPERM:
            hint = "root (CAP_NET_ADMIN) is needed"
        super().__init__(number, request, target, "; ".join(p for p in (message, hint) if p))


class Nftables:
    """A libnftables context that runs nft commands. It is not thread-safe.

    The constructor raises KernelError if the library is not installed.
    """

    def __init__(self) -> None:
        try:
            self._lib = ctypes.CDLL(LIBRARY)
        except OSError:
            raise KernelError(
                errno.ENOENT, "loading the library", LIBRARY, "install Debian's libnftables1"
            ) from None
        self._declare()
        self._context = self._lib.nft_ctx_new(0)
        if not self._context:
            raise KernelError(errno.ENOMEM, "nft_ctx_new", LIBRARY)
        self._lib.nft_ctx_buffer_output(self._context)
        self._lib.nft_ctx_buffer_error(self._context)
        self._lib.nft_ctx_output_set_flags(self._context, _OUTPUT_JSON)

    def _declare(self) -> None:
        """Declare the argument and result types of the library's functions for ctypes."""
        context = ctypes.c_void_p
        text = ctypes.c_char_p
        signatures: dict[str, tuple[Any, list[Any]]] = {
            "nft_ctx_new": (context, [ctypes.c_uint32]),
            "nft_ctx_free": (None, [context]),
            "nft_ctx_buffer_output": (ctypes.c_int, [context]),
            "nft_ctx_buffer_error": (ctypes.c_int, [context]),
            "nft_ctx_get_output_buffer": (text, [context]),
            "nft_ctx_get_error_buffer": (text, [context]),
            "nft_ctx_output_set_flags": (None, [context, ctypes.c_uint]),
            "nft_ctx_set_dry_run": (None, [context, ctypes.c_bool]),
            "nft_run_cmd_from_filename": (ctypes.c_int, [context, text]),
            "nft_run_cmd_from_buffer": (ctypes.c_int, [context, text]),
        }
        for name, (result, arguments) in signatures.items():
            function = getattr(self._lib, name)
            function.restype = result
            function.argtypes = arguments

    def close(self) -> None:
        """Free the libnftables context."""
        if self._context:
            self._lib.nft_ctx_free(self._context)
            self._context = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def json_cmd(self, document: dict[str, Any], *, dry_run: bool = False) -> list[Any]:
        """Run a JSON document as one transaction, and return the listing that it requests, if any.

        With `dry_run` the kernel only validates the document. Raises NftError, and then nothing
        has changed.
        """
        try:
            return self._json(document, dry_run)
        except NftError as error:
            if _UNKNOWN_PROTOCOL not in error.message:
                raise
        return self._json(with_protocol_numbers(document), dry_run)  # No /etc/protocols.

    def _json(self, document: dict[str, Any], dry_run: bool) -> list[Any]:
        """Pass a JSON document to the library once, and return its listing. Raises NftError."""
        assert self._context, "used after close"
        self._lib.nft_ctx_set_dry_run(self._context, dry_run)
        result = self._lib.nft_run_cmd_from_buffer(self._context, msgspec.json.encode(document))
        output = self._lib.nft_ctx_get_output_buffer(self._context) or b""
        error = (self._lib.nft_ctx_get_error_buffer(self._context) or b"").decode(errors="replace")
        if result != 0:
            raise NftError(_message(error), *_describe(document, dry_run))
        return list(json.loads(output)["nftables"]) if output.strip() else []

    def text_cmd(self, commands: str, about: str, flags: int = 0) -> str:
        """Run commands in nft's syntax as one transaction, and return their output.

        `flags` are NFT_CTX_OUTPUT_*. `about` names the subject in an error. Raises NftError.
        """
        output, error = self._text(self._lib.nft_run_cmd_from_buffer, commands, flags)
        if error is not None:
            raise NftError(_message(error), "an nft transaction", about)
        return output

    def file_cmd(self, commands: str) -> list[tuple[int, int, str]]:
        """Run commands as ``nft -f`` does, and return the line, column and text of each error.

        The line is 0 if nft names none.
        """
        with open(os.memfd_create("nft"), "wb") as file:
            file.write(commands.encode())
            file.flush()
            name = f"/proc/self/fd/{file.fileno()}"
            _, error = self._text(self._lib.nft_run_cmd_from_filename, name, 0)
        if error is None:
            return []
        found = re.findall(rf"^{name}:(\d+):(\d+)-\d+: Error: (.*)", error, re.MULTILINE)
        return [(int(line), int(column), words) for line, column, words in found] or [
            (0, 0, _message(error))
        ]

    def _text(self, run: Any, given: str, flags: int) -> tuple[str, str | None]:
        """Call a library function in text mode, and return its output and its error text or
        None.
        """
        assert self._context, "used after close"
        self._lib.nft_ctx_output_set_flags(self._context, flags)
        self._lib.nft_ctx_set_dry_run(self._context, False)
        try:
            result = run(self._context, given.encode())
        finally:
            self._lib.nft_ctx_output_set_flags(self._context, _OUTPUT_JSON)
        output = self._lib.nft_ctx_get_output_buffer(self._context) or b""
        error = self._lib.nft_ctx_get_error_buffer(self._context) or b""
        return output.decode(errors="replace"), error.decode(errors="replace") if result else None

    def list_objects(self, what: str, **where: str) -> list[dict[str, Any]]:
        """Return the objects of an nft listing, without the metainfo.

        Examples are ``list_objects("tables")`` and ``list_objects("table", family="inet",
        name="x")``. Raises NftError, with ENOENT if the object does not exist.
        """
        asked = {"nftables": [{"list": {what: where or None}}]}
        return [item for item in self.json_cmd(asked) if "metainfo" not in item]


def _message(error: str) -> str:
    """Return the first line of nft's error output, without its empty position.

    Later lines are the text parser's complaints about JSON, or excerpts of no real source.
    """
    for line in _POSITION.sub("", error).splitlines():
        if line.strip():
            return line.strip().rstrip(".")
    return "nft gave no reason"


def _describe(document: dict[str, Any], dry_run: bool) -> tuple[str, str]:
    """Describe a JSON document for an error message, as a request and its target."""
    commands = document.get("nftables", [])
    request = "an nft dry run" if dry_run else "an nft transaction"
    if len(commands) == 1:
        verb, objects = next(iter(commands[0].items()))
        return f"nft {verb}", json.dumps(objects)[:200]
    tables = sorted({name for command in commands for name in _tables_in(command)})
    return f"{request} of {len(commands)} commands", f"tables {', '.join(tables)}"


def _tables_in(command: dict[str, Any]) -> Iterator[str]:
    """Yield the family and name of each table that a JSON command refers to."""
    for objects in command.values():
        for kind, fields in (objects or {}).items():
            if isinstance(fields, dict):
                name = fields.get("name" if kind == "table" else "table")
                if name:
                    yield f"{fields.get('family', 'ip')} {name}"


def with_protocol_numbers(node: Any) -> Any:
    """Return a copy of a JSON document, or of a part, with IP protocol names replaced by numbers.

    libnftables resolves even ``tcp`` with getprotobyname(3), which fails without /etc/protocols.
    Only values of the type ``inet_proto`` are replaced, because an interface may be named ``gre``.
    """
    if isinstance(node, list):
        return [with_protocol_numbers(item) for item in node]
    if not isinstance(node, dict):
        return node
    if node.get("left") == _L4PROTO:
        return node | {"right": _numbered(node["right"])}
    if node.get("type") == "inet_proto" and "elem" in node:
        return node | {"elem": _numbered(node["elem"])}
    return {key: with_protocol_numbers(value) for key, value in node.items()}


def _numbered(value: Any) -> Any:
    """Replace the protocol names in a value, a list or an anonymous set by their numbers."""
    match value:
        case str():
            return PROTOCOL_NUMBERS.get(value, value)
        case list():
            return [_numbered(item) for item in value]
        case {"set": items}:
            return {"set": _numbered(items)}
    return value
