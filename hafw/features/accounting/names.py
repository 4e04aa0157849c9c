"""Lookup of rule names in the current ruleset and in earlier ones. Shell."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec

from hafw.base.durable import write_atomically
from hafw.base.errors import KernelError, StateError
from hafw.base.process.root_helper import AsRoot
from hafw.kernel import netlink, uapi
from hafw.kernel.nflog import netfilter_socket
from hafw.kernel.nft.messages import element_key, parse_comment, read_elements
from hafw.policy.compiler.names import MASK_KEY, NAMES_SET, log_key

POLICIES_MAX = 32


class PolicyRuleNames(msgspec.Struct):
    """The rule names of one loaded policy, by key. `note` says which rules have no number."""

    since_ns: int
    mask: int
    note: str
    names: dict[int, str]


class RuleNameHistory:
    """A history of the rule names of recent policies, for naming the rule of a flow or packet.

    The history is stored in `file`, so that it survives a restart.
    """

    def __init__(self, file: Path) -> None:
        self._file = file
        self._store = AsRoot(self._write)
        self.socket = netfilter_socket()
        self._generation = b""
        self._known: list[PolicyRuleNames] = []
        """The recent policies, newest first."""
        with suppress(OSError, msgspec.MsgspecError):
            self._known = msgspec.json.decode(file.read_bytes(), type=list[PolicyRuleNames])

    @property
    def notes(self) -> list[str]:
        """The current policy's note about rules that have no number, if it has one."""
        return [policy.note for policy in self._known[:1] if policy.note]

    def of_mark(self, mark: int, start_ns: int) -> str | None:
        """Return the rule name for a ct mark, from the policy that was loaded at `start_ns`.

        If that policy has no such rule, the name comes from another one.
        """
        found = None
        for policy in self._known:
            found = policy.names.get(mark & policy.mask, found)
            if found and policy.since_ns <= start_ns:
                break
        return found

    def of_prefix(self, group: int, prefix: str) -> str | None:
        """Return the name of the current rule that logs with this NFLOG group and prefix."""
        return self._known[0].names.get(log_key(group, prefix)) if self._known else None

    def refresh(self, *, now_ns: int) -> None:
        """Read the rule names again if the ruleset has changed. If not, this costs two system
        calls.
        """
        with suppress(OSError, KernelError, StateError):
            get_generation = netlink.NFTABLES | uapi.NFT_MSG_GETGEN
            generation = netlink.request(self.socket, get_generation, netlink.nfgenmsg())
            if generation == self._generation:
                return
            names = _read_rule_names()
            self._generation = generation
            key = next((key for key in names if key >> 16 == MASK_KEY >> 16), MASK_KEY)
            new = PolicyRuleNames(now_ns, key - MASK_KEY, names.get(key, ""), names)
            if not self._known or self._known[0].names != names:
                self._known = [new, *self._known][:POLICIES_MAX]
                self._store(self._known)

    def _write(self, known: list[PolicyRuleNames]) -> None:
        """Store the history of rule names in the file."""
        write_atomically(self._file, msgspec.json.encode(known), mode=0o600)


def _read_rule_names() -> dict[int, str]:
    """Read the rule names from the comments of the set that the policy keeps for them."""
    return {
        netlink.host_number(element_key(element)): parse_comment(
            element.get(uapi.NFTA_SET_ELEM_USERDATA, b"")
        )
        for element in read_elements("hafw_policy", NAMES_SET)
    }
