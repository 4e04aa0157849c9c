"""The finding that makes `apply` refuse a new policy. Pure."""

from __future__ import annotations

from typing import NamedTuple


class Gap(NamedTuple):
    """An entry of the policy that lets more pass than it says.

    `paths` are the entries whose content identifies the gap, such as ``rules.3``. A gap that the
    policy in force has too is only a warning. `text` names the cause and what to write instead.
    """

    paths: tuple[str, ...]
    text: str
    ipv4_hosts: tuple[bytes, ...] = ()
    """The hosts that could get past the entry over IPv6, if they configure an address by hand."""
