"""Plan the provider's line of a new cluster from flags, proposals and the operator's answers."""

from __future__ import annotations

import re
import secrets
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Interface, ip_address
from pathlib import Path

import click

from hafw.base.errors import ConfigError, RefusedError
from hafw.cli.setup_prompter import Prompter
from hafw.config.fields import MAC_PATTERN
from hafw.config.load import read_cluster
from hafw.config.providers import PppoeConfig, ProviderConfig, derived_mac
from hafw.config.text_file import read_text
from hafw.tools.setup.node_files import CLUSTER, config_directory, read_config_file
from hafw.tools.setup.plan import FoundDevice, FoundPort, MachineInventory, NodePlan

_KINDS = ("dhcp", "pppoe", "fixed", "none")
_PAIR_PREFIX_MAX = 29
"""A longer prefix leaves no room for the router, two gateways and a VIP."""


@dataclass(frozen=True, slots=True)
class LineFlags:
    """The flags of `hafwctl setup` that describe the provider's line."""

    kind: str | None = None
    mac: str | None = None
    address: str | None = None
    router: str | None = None
    user: str | None = None
    password_file: Path | None = None
    delegates: bool | None = None

    @property
    def wants_line(self) -> bool:
        """Whether any flag asks for a line."""
        return self.kind != "none" and self != LineFlags()


def password_path() -> Path:
    """Return the file in which setup stores the password for PPPoE."""
    return config_directory().absolute() / "isp.secret"


def plan_line(
    machine: MachineInventory,
    first: NodePlan,
    outside: str | None,
    flags: LineFlags,
    answers: Prompter,
    given: str,
) -> tuple[ProviderConfig | None, str]:
    """Return the line on the outside segment, if it has one, and the password for PPPoE.

    `given` is the text of the flags that name addresses. Raises RefusedError or UsageError.
    """
    if outside is None:
        if flags.wants_line:
            raise RefusedError(
                "no segment leads to the provider: name its port, as --segment wan=eth0"
            )
        return None, ""
    found = first.segments[outside]
    port = machine.port(found.device)
    kind = flags.kind or _ask_kind(machine, found, flags, answers, given)
    _check_flags(kind, flags)
    if kind == "none":
        if not found.addresses:
            raise RefusedError(f"{found.device} has no address: give it one, or use a provider")
        return None, ""
    if outside in first.segment_links.values():
        raise RefusedError(f"{found.device} leads to the provider, so it cannot carry a link")
    line = ProviderConfig(segment=outside, dhcp=True)
    settings: dict[str, object] = {"dhcp": kind == "dhcp"}
    password = ""
    if kind == "pppoe":
        settings["pppoe"], password = _ask_login(flags, answers)
    elif kind == "fixed":
        settings |= _ask_address(machine, found, flags, answers)
    settings["mac"] = _ask_mac(port, kind, flags, answers)
    if _ask_delegates(kind, flags, answers):
        inner = [name for name in first.segments if name != outside]
        settings["delegate"] = {name: number for number, name in enumerate(inner)}
    return line.model_copy(update=settings), password  # Setup validates the file that it writes.


def _ask_kind(
    machine: MachineInventory, found: FoundDevice, flags: LineFlags, answers: Prompter, given: str
) -> str:
    """Return the kind of the line. A port with a static address in a larger network has none."""

    def read(text: str) -> str:
        if text.lower() not in _KINDS:
            raise RefusedError(f"answer one of {', '.join(_KINDS)}")
        return text.lower()

    if flags.user or flags.password_file:
        return "pppoe"
    if flags.address or flags.router:
        return "fixed"
    if _names_address_on(found, given):
        return "none"
    question = f"The provider on {found.device} uses: dhcp, pppoe, or fixed for one fixed address"
    if not found.addresses:
        return answers.ask(question, "pppoe" if machine.has_ppp else "dhcp", read, "--provider")
    question += " (none if each gateway has its own)"
    if machine.port(found.device).uses_dhcp:
        return answers.ask(question, "dhcp", read)
    address, router = _static_route(machine, found)
    if address and router and address.network.prefixlen > _PAIR_PREFIX_MAX:
        return answers.ask(question, "fixed", read)
    return "none"


def _names_address_on(found: FoundDevice, given: str) -> bool:
    """Return True if the flags give a VIP or another node an address in a port's network."""
    for word in re.split(r"[\s,=/]", given):
        with suppress(ValueError):
            if any(ip_address(word) in address.network for address in found.addresses):
                return True
    return False


def _check_flags(kind: str, flags: LineFlags) -> None:
    """Raise UsageError for a flag that this kind of line would ignore."""
    if kind != "pppoe" and (flags.user or flags.password_file):
        raise click.UsageError("--pppoe-user and --pppoe-password-file need --provider pppoe")
    if kind != "fixed" and (flags.address or flags.router):
        raise click.UsageError("--provider-address and --provider-router need --provider fixed")
    if kind == "none" and (flags.mac or flags.delegates):
        raise click.UsageError("--provider-mac and --ipv6 need --provider")


def _ask_login(flags: LineFlags, answers: Prompter) -> tuple[PppoeConfig | None, str]:
    """Return the settings and the password for PPPoE. With --yes, note the missing flags."""
    user = password = ""
    if flags.user:
        user = _parse_word(flags.user)
    elif answers.by_terminal:
        user = answers.ask("PPPoE user", "", _parse_word)
    else:
        answers.missing.append("--pppoe-user NAME")
    if flags.password_file:
        password = _parse_word(read_text(flags.password_file, errors="strict").rstrip("\r\n"))
    elif answers.by_terminal:
        password = answers.ask("PPPoE password", "", _parse_word, is_secret=True)
    else:
        answers.missing.append("--pppoe-password-file FILE")
    if not user:
        return None, password
    return PppoeConfig(user=user, password_file=str(password_path())), password


def _parse_word(text: str) -> str:
    """Check a user name or a password, without quoting it in the error. Raises RefusedError."""
    if not (text.isprintable() and 0 < len(text.encode()) <= 255):
        raise RefusedError("a PPPoE user or password must be one line of 1 to 255 bytes")
    return text


def _static_route(
    machine: MachineInventory, found: FoundDevice
) -> tuple[IPv4Interface | None, str]:
    """Return the port's address in the network of a default router, and that router."""
    for address in found.addresses:
        for router in sorted(machine.routers, key=int):
            if isinstance(address, IPv4Interface) and router in address.network:
                return address, str(router)
    return None, ""


def _ask_address(
    machine: MachineInventory, found: FoundDevice, flags: LineFlags, answers: Prompter
) -> dict[str, object]:
    """Return the keys `address` and `router` of a line with a fixed address."""
    address, router = _static_route(machine, found)
    settings: dict[str, object] = {}
    for key, given, proposed, question, usage in (
        ("address", flags.address, str(address or ""), "Your public address", "ADDRESS/LENGTH"),
        ("router", flags.router, router, "The provider's router", "ADDRESS"),
    ):
        read = _parse_public_address if key == "address" else _parse_router
        if given:
            settings[key] = read(given)
        elif proposed or answers.by_terminal:
            settings[key] = answers.ask(question, proposed, read)
        else:
            answers.missing.append(f"--provider-{key} {usage}")
    return settings


def _parse_public_address(text: str) -> object:
    """Parse an IPv4 address with its prefix length. Raises RefusedError."""
    with suppress(ValueError):
        if "/" in text:
            return IPv4Interface(text.strip())
    raise RefusedError(f"{text!r} is not an IPv4 address with its length, as in 198.51.100.2/24")


def _parse_router(text: str) -> object:
    """Parse the IPv4 address of a router. Raises RefusedError."""
    with suppress(ValueError):
        return IPv4Address(text.strip())
    raise RefusedError(f"{text!r} is not an IPv4 address")


def _ask_mac(port: FoundPort, kind: str, flags: LineFlags, answers: Prompter) -> str:
    """Return the MAC that the provider will see.

    A repeated setup keeps the MAC of its cluster.yaml, because the provider may have bound it.
    """
    earlier = _earlier_mac()

    def read(text: str) -> str:
        mac = text.strip().lower().replace("-", ":")
        if mac == "new":
            return derived_mac(secrets.token_hex())
        if mac == "card" and port.mac:
            return port.mac
        if not re.fullmatch(MAC_PATTERN, mac) or int(mac[:2], 16) & 1 or not mac.strip("0:"):
            raise RefusedError(f"{text!r} is neither the MAC of one host, nor card, nor new")
        return mac

    if flags.mac:
        return read(flags.mac)
    proposed = earlier or ("card" if port.uses_dhcp else "new")
    if kind == "pppoe":  # The login identifies the customer.
        return read(earlier or "new")
    question = (
        f"Some providers serve only a MAC that they know. Use that of this card ({port.mac}), a "
        "new one, or type your former router's"
    )
    return answers.ask(question, proposed, read)


def _earlier_mac() -> str | None:
    """Return the MAC of the first provider in this machine's cluster.yaml, if there is one."""
    with suppress(ConfigError):
        for provider in read_cluster(read_config_file(CLUSTER)).providers.values():
            return provider.mac
    return None


def _ask_delegates(kind: str, flags: LineFlags, answers: Prompter) -> bool:
    """Return whether to ask the provider for an IPv6 prefix."""
    if flags.delegates is not None:
        return flags.delegates
    proposed = kind != "fixed"
    if not answers.by_terminal:
        return proposed
    question = "Ask the provider for an IPv6 prefix for the inner segments?"
    return click.confirm(question, default=proposed, err=True)
