"""Read the shell commands in the hooks of a wg-quick file (ADR 0078). Pure.

This is no parser of the shell. It recognizes what people usually write, and treats every other
hook as one that may do anything to the tunnel.
"""

from __future__ import annotations

import posixpath
import re
from itertools import pairwise
from typing import NamedTuple

from hafw.features.services.wireguard_file import host_name

HOOKS = ("PreUp", "PostUp", "PreDown", "PostDown")
_SEPARATOR = re.compile(r"[;&|()`]")
_OUTPUT = re.compile(r"(?:\b\d|&)?>>?(?:&[\d-]|\s*[^\s;&|()`]+)")
_PLAIN_PROGRAMS = {":", "echo", "ip", "logger", "modprobe", "sleep", "sysctl", "tc", "true"}
"""These change no peer and no key."""
_WRITERS = {"chmod", "chown", "echo", "logger", "mkdir", "rm", "sed", "tee", "touch"}
"""The paths in the arguments of these programs are not what the tunnel depends on."""
_OWN_PATH = re.compile(r"(?<![\w./])/(?:etc|home|opt|root|srv|usr/local|var/lib)/[^\s<>]*")
"""A path where administrators keep their files, unlike /usr/bin or /proc."""
_FIREWALL = re.compile(
    r"(?<![\w.-])(?:(?:ip6?|eb|arp)tables(?:-[a-z-]+)?|nft|ufw|firewall-cmd|shorewall6?"
    r"|netfilter-persistent|(?<=start )nftables|(?<=reload )nftables)(?![\w./-])"
)
_SYSCTL = re.compile(r"(?<![\w.-])(?:/proc/sys/)?(net[./][\w./*-]+)(?:=(\S*))?")
_HARMLESS_SYSCTLS = {
    "forwarding": "1",
    "ip_forward": "1",
    "src_valid_mark": "1",
    "disable_ipv6": "0",
    "rp_filter": "0",
}
_DEFAULT_ROUTES = {"default", "0/0", "0.0.0.0/0", "::/0", "0.0.0.0/1", "::/1"}


class WgInput(NamedTuple):
    """A file that `wg` reads."""

    kind: str
    """The word before the path: addconf, setconf, syncconf, private-key or preshared-key."""
    path: str
    peer: str = ""
    """The public key of the peer that gets a preshared key."""


def commands_of(hook: str) -> list[list[str]]:
    """Return the words of each command in a line, without quotes and redirected output."""
    text = re.sub(r"[\"']", "", _OUTPUT.sub(" ", hook))
    return [command.split() for command in _SEPARATOR.split(text) if command.strip()]


def wg_inputs(hook: str) -> list[WgInput]:
    """Return the files that a hook passes to `wg` by name."""
    inputs = []
    for words in commands_of(hook):
        match _arguments("wg", words):
            case ["addconf" | "setconf" | "syncconf" as kind, _, path, *_]:
                inputs.append(WgInput(kind, path))
            case ["set", _, *settings]:
                peer = ""
                for name, value in pairwise(settings):
                    if name == "peer":
                        peer = value
                    elif name in ("private-key", "preshared-key"):
                        inputs.append(WgInput(name, value, peer))
    return [found for found in inputs if not re.search(r"[<$*?\[]|^/dev/", found.path)]


def is_understood(hook: str, interface: str) -> bool:
    """Return True if `wg_inputs` tells all that a hook does to the tunnel's peers and keys."""
    if re.search(r"[$`<*?\[]|/dev/(?!null)|\|\|(?!\s*(true|:)\s*(;|$))", hook):
        return False
    for words in commands_of(hook):
        match words[1:] if _is("wg", words[0]) else None:
            case ["addconf", device, _] | ["set", device, "private-key", _]:
                is_known = device == interface
            case ["set", device, "peer", _, "preshared-key", _]:
                is_known = device == interface
            case _:
                is_plain = posixpath.basename(words[0]) in _PLAIN_PROGRAMS
                is_known = is_plain and not _OWN_PATH.search(" ".join(words))
        if not is_known:
            return False
    return True


def paths_read(hook: str) -> list[str]:
    """Return the administrator's own files that a hook runs or reads. They may have wildcards."""
    paths = []
    for words in commands_of(hook):
        if posixpath.basename(words[0]) not in _WRITERS:
            arguments = [word for word in words if not word.startswith("PATH=")]
            paths += _OWN_PATH.findall(" ".join(arguments))
    return paths


def is_own_path(path: str) -> bool:
    """Return True if a word is certainly a path, and not a key that begins with a slash."""
    return bool(_OWN_PATH.fullmatch(path))


def harm_of(hook: str, interface: str) -> str:
    """Return how a hook would harm a gateway, and what to do instead, or ""."""
    if _FIREWALL.search(hook):
        return _firewall_harm(hook)
    if changes_sysctls(hook, interface):
        return (
            "changes a sysctl of the whole gateway; hafw turns forwarding on itself, and other "
            "settings belong in /etc/sysctl.d"
        )
    for words in commands_of(hook):
        if harm := _command_harm(words, interface):
            return harm
    return ""


def changes_sysctls(hook: str, interface: str) -> bool:
    """Return True if a hook changes how the gateway's other interfaces work."""
    for command in _SEPARATOR.split(re.sub(r"[\"']", "", hook)):
        words = command.split()
        arguments = _arguments("sysctl", words)
        if {"-p", "--load", "--system"} & set(arguments):
            return True
        if not arguments and "/proc/sys/" not in command:
            continue
        echoed = re.search(r"echo\s+(?:-n\s+)?(\d+)", command) or re.search(r"echo\s+(\d+)", hook)
        for name, value in _SYSCTL.findall(command):
            written = value or (echoed[1] if echoed else "")
            key = name.replace("/", ".")
            is_harmless = _HARMLESS_SYSCTLS.get(key.rpartition(".")[2]) == written
            if written and not is_harmless and f".{interface}." not in key:
                return True
    return False


def changes_rules(hook: str, verbs: tuple[str, ...]) -> bool:
    """Return True if a hook runs ``ip rule`` with one of these verbs."""
    for words in commands_of(hook):
        match _ip_arguments(words):
            case ["ru" | "rule", verb, *_] if verb in verbs:
                return True
    return False


def _firewall_harm(hook: str) -> str:
    """Return what takes the place of a firewall command in policy.yaml."""
    if re.search(r"\s-D\s", hook) and not re.search(r"\s-[AI]\s", hook):
        return "deletes firewall rules outside the policy; remove it"
    if re.search(r"(?i)\b(masquerade|snat)\b", hook):
        harm = "translates addresses outside the policy, so connections would end at a failover"
        remedy = "`nat: {masquerade: [{from: ZONE, to: wan}]}`"
    else:
        harm = "changes the firewall outside the policy"
        remedy = "an entry in `rules`"
        if re.search(r"(?i)\b(dnat|redirect)\b", hook):
            remedy = "an entry in `nat.dnat`"
        elif re.search(r"TCPMSS|maxseg", hook):
            harm = "is not needed, because hafw clamps the MSS unless `clamp_mss` is false"
            return f"{harm}; remove it, and delete any rule that it has left"
    return f"{harm}; write {remedy} in policy.yaml instead, and delete any rule that it has left"


def _command_harm(words: list[str], interface: str) -> str:
    """Return how one command would harm a gateway, or ""."""
    if _arguments("resolvconf", words) or _arguments("resolvectl", words):
        return "sends the gateway's DNS queries into a tunnel that a BACKUP cannot use; remove it"
    if _arguments("wg-quick", words)[:1] == ["save"]:
        return "would overwrite the applied file; remove it"
    settings = _arguments("wg", words)
    if host_name(_word_after("endpoint", settings)) and "$" not in " ".join(settings):
        return "fails while a name does not resolve; give the peer an Endpoint instead"
    match _ip_arguments(words):
        case ["a" | "addr" | "address", "a" | "add" | "replace", *rest]:
            device = _word_after("dev", rest)
            if device not in (interface, "lo") and not device.startswith("$"):
                return "gives all gateways the same address outside the tunnel; use a VIP instead"
        case ["r" | "ro" | "route", verb, *rest] if verb not in ("show", "list", "get"):
            if _DEFAULT_ROUTES & set(rest) and _word_after("table", rest) in ("", "main", "254"):
                return "changes the gateway's own default route; use another routing table"
        case ["n" | "neigh" | "neighbor" | "neighbour", "add" | "replace", "proxy", *_]:
            return "makes the BACKUP answer for the address too; route the network to the VIP"
    return ""


def _is(program: str, word: str) -> bool:
    """Return True if a word names a program, with or without its directory."""
    return posixpath.basename(word) == program


def _arguments(program: str, words: list[str]) -> list[str]:
    """Return the words after a program's name, which may follow a word like `then` or `sudo`."""
    for index, word in enumerate(words):
        if _is(program, word):
            return words[index + 1 :]
    return []


def _ip_arguments(words: list[str]) -> list[str]:
    """Return the arguments of ip(8) without its options."""
    return [word for word in _arguments("ip", words) if not word.startswith("-")]


def _word_after(keyword: str, words: list[str]) -> str:
    """Return the word that follows a keyword, or ""."""
    return words[words.index(keyword) + 1] if keyword in words[:-1] else ""
