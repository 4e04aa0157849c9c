"""Run FRR or BIRD on the gateways and the routers of a routed lab, without BFD.

The gateways' configurations are the ones in docs/operating/bgp.md. Each gateway has one session
for each segment and family, which it opens itself, so the policy needs no rule for BGP.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import sys
from collections import Counter
from dataclasses import dataclass
from ipaddress import IPv4Address, ip_network
from pathlib import Path
from typing import Any

from hafw.base.errors import RefusedError, StateError
from hafw.config.model import ClusterConfig
from hafw.config.routed import ANNOUNCE_TABLE
from hafw.features.roles.frr import REFRESH_LIST
from hafw.features.roles.routes import PROTOCOL
from hafw.kernel.routes import MAIN_TABLE, KernelRoute, routes_of_protocol
from hafw.lab import subnets
from hafw.lab.files import lab_directory
from hafw.lab.namespaces import call_in, namespace_of, namespace_path
from hafw.lab.subnets import Address, Network
from hafw.lab.timeouts import run_with_idle_timeout, wait_until

GATEWAY_AS = 65000
HOLD_S = 3
START_S = 10.0
_BGP_PORT = 179
_TCP_ESTABLISHED = 1
SPEAKERS = {"frr": "bgpd", "bird": "bird"}
"""The program that speaks BGP."""
PROGRAMS = {"frr": ("zebra", "bgpd"), "bird": ("bird",)}
_SOCKETS = {"zebra": "zebra.vty", "bgpd": "bgpd.vty", "bird": "bird.ctl"}
_PACKAGES = {"frr": ("frr", "usr/lib/frr"), "bird": ("bird2", "usr/sbin")}
_ROUTE_PROTOCOLS = {"frr": 186, "bird": 12}
"""RTPROT_BGP and RTPROT_BIRD."""
_FRR_SANDBOX = (
    'mount --bind group /etc/group && mount -t tmpfs frr /var/lib && mkdir /var/lib/frr && '
    'mount -t tmpfs frr /var/tmp && exec "$@"'
)  # fmt: skip
"""FRR requires its user to be in the group frrvty, and writes to fixed places under /var."""
_TRACK = (
    "table inet lab_bgp; flush table inet lab_bgp; "
    "table inet lab_bgp { chain t { ct state new; }; }"
)
"""This rule switches conntrack on before the first session, as hafw-boot does on a real gateway.
The policy would drop a session that conntrack has not seen from its beginning.
"""


@dataclass(frozen=True, slots=True)
class Peering:
    """A BGP session between a gateway and a router, in the family of its addresses."""

    segment: str
    gateway: str
    address: Address
    router: str
    router_address: Address
    router_as: int


def peerings(config: ClusterConfig) -> list[Peering]:
    """Return all sessions of the lab."""
    numbers = {
        segment: GATEWAY_AS + n for n, segment in enumerate(config.routed.segments, start=1)
    }
    return [
        Peering(segment, member.host, own, subnet.router, far, numbers[segment])
        for subnet in subnets.plan_subnets(config)
        for member in subnet.members
        if member.host in config.nodes
        for segment in member.segments
        for version in (4, 6)
        if (own := member.address(version)) and (far := subnet.router_address(version))
    ]


def configure(kind: str, document: dict[str, Any], config: ClusterConfig) -> None:
    """Add the daemon to the lab's cluster.yaml, and the prefixes unless the file has some.

    Raises StateError if the daemon is not installed, and RefusedError.
    """
    _installation(kind)
    sessions = peerings(config)
    if len({session.router for session in sessions}) < len(
        {session.segment for session in sessions}
    ):
        raise RefusedError(f"the lab runs {kind} only if each segment has its own interface")
    control = directory_of("{node}") / _SOCKETS[SPEAKERS[kind]]
    document["routed"].update(daemon=kind, daemon_socket=str(control))
    if any(map(config.announced_by, config.groups)):
        return
    for segment in config.routed.segments:
        families = {session.address.version for session in sessions if session.segment == segment}
        for prefix, name in subnets.attracted(config, segment).items():
            group = config.groups[name]
            section = document["groups"][name]
            is_own = prefix in (*map(ip_network, group.vips[segment]), *group.networks)
            if config.shards and name in config.shards.groups and not is_own:
                section = document["shards"]
            if prefix.version in families:
                section.setdefault("announce", {}).setdefault(segment, []).append(str(prefix))


# ---- the daemons' configurations ----------------------------------------------------------------


def _prefixes(config: ClusterConfig, session: Peering) -> list[Network]:
    """Return what any group announces over a session."""
    pairs = dict.fromkeys(pair for name in config.groups for pair in config.announced_by(name))
    wanted = session.segment, session.address.version
    return [prefix for segment, prefix in pairs if (segment, prefix.version) == wanted]


def _frr_gateway(config: ClusterConfig, sessions: list[Peering], router_id: Address) -> list[str]:
    """Return the lines of a gateway's frr.conf."""
    lines = ["frr defaults traditional"]
    for session in sessions:
        word = "ip" if session.address.version == 4 else "ipv6"
        lines += [
            f"{word} prefix-list to-{session.segment} permit {p}"
            for p in _prefixes(config, session)
        ]
    lines += [
        f"bgp as-path access-list {REFRESH_LIST} seq 5 permit .*",
        f"router bgp {GATEWAY_AS}",
        f" bgp router-id {router_id}",
        " no bgp network import-check",
        " no bgp default ipv4-unicast",
        f" timers bgp 1 {HOLD_S}",
    ]
    for session in sessions:
        lines.append(f" neighbor {session.router_address} remote-as {session.router_as}")
        lines.append(f" neighbor {session.router_address} timers connect 1")
    for version in (4, 6):
        lines.append(f" address-family ipv{version} unicast")
        for session in (session for session in sessions if session.address.version == version):
            lines.append(f"  neighbor {session.router_address} activate")
            lines.append(
                f"  neighbor {session.router_address} prefix-list to-{session.segment} out"
            )
            lines.append(f"  neighbor {session.router_address} filter-list {REFRESH_LIST} out")
        lines.append(" exit-address-family")
    return lines


def _frr_router(sessions: list[Peering], router_id: Address) -> list[str]:
    """Return the lines of a router's frr.conf. Without an outbound policy it announces nothing."""
    lines = [
        "frr defaults traditional",
        "route-map gateways permit 1",
        " set ipv6 next-hop prefer-global",
        "exit",
        f"router bgp {sessions[0].router_as}",
        f" bgp router-id {router_id}",
        " no bgp default ipv4-unicast",
    ]
    for session in sessions:
        lines += [
            f" neighbor {session.address} remote-as {GATEWAY_AS}",
            f" neighbor {session.address} passive",
            f" address-family ipv{session.address.version} unicast",
            f"  neighbor {session.address} activate",
            f"  neighbor {session.address} route-map gateways in",
            " exit-address-family",
        ]
    return lines


def _bird_gateway(config: ClusterConfig, sessions: list[Peering], router_id: Address) -> list[str]:
    """Return the lines of a gateway's bird.conf."""
    lines = [f"router id {router_id};", "protocol device {}"]
    for version in (4, 6):
        lines += [
            f"ipv{version} table hafw{version};",
            f"protocol kernel {{ kernel table {ANNOUNCE_TABLE}; learn; "
            f"ipv{version} {{ table hafw{version}; }}; }}",
        ]
    lines += [
        "function announce(prefix set allowed) {",
        "  if net !~ allowed then reject;",
        "  bgp_med = krt_metric;",
        "  accept;",
        "}",
        "template bgp routers {",
        f"  local as {GATEWAY_AS};",
        f"  hold time {HOLD_S};",
        "  connect delay time 1;",
        "  connect retry time 1;",
        "  error wait time 1, 2;",
        "}",
    ]
    for session in sessions:
        version = session.address.version
        allowed = ", ".join(map(str, _prefixes(config, session)))
        export = f"filter {{ announce([{allowed}]); }}" if allowed else "none"
        lines += [
            f"protocol bgp {session.segment}_v{version} from routers {{",
            f"  neighbor {session.router_address} as {session.router_as};",
            f"  ipv{version} {{ table hafw{version}; import none; export {export}; }};",
            "}",
        ]
    return lines


def _bird_router(sessions: list[Peering], router_id: Address) -> list[str]:
    """Return the lines of a router's bird.conf."""
    return [
        f"router id {router_id};",
        "protocol device {}",
        *(f"protocol kernel {{ merge paths; ipv{n} {{ export all; }}; }}" for n in (4, 6)),
        *(
            f"protocol bgp {{ local as {session.router_as}; "
            f"neighbor {session.address} as {GATEWAY_AS}; "
            "passive; error wait time 1, 2; "
            f"ipv{session.address.version} {{ import all; export none; }}; }}"
            for session in sessions
        ),
    ]


def configuration(kind: str, config: ClusterConfig, host: str) -> str:
    """Return the daemon's configuration on a gateway or router; empty if it has no session."""
    sessions = [
        session for session in peerings(config) if host in (session.gateway, session.router)
    ]
    if not sessions:
        return ""
    if node := config.nodes.get(host):
        write = _frr_gateway if kind == "frr" else _bird_gateway
        lines = write(config, sessions, IPv4Address("10.0.0.0") + node.id)
    else:
        router_id = IPv4Address("10.0.0.0") + sessions[0].router_as
        lines = (_frr_router if kind == "frr" else _bird_router)(sessions, router_id)
    return "\n".join(lines) + "\n"


# ---- processes ----------------------------------------------------------------------------------


def directory_of(host: str) -> Path:
    """Return the directory for the configuration, sockets and log of a host's daemon."""
    return lab_directory() / "bgp" / host


def _installation(kind: str) -> tuple[Path, dict[str, str]]:
    """Return the directory of the daemon's programs, and the environment that they need.

    `make install` unpacks the packages next to this Python, and that copy is preferred. Raises
    StateError if there is no installed one either.
    """
    package, programs = _PACKAGES[kind]
    unpacked = Path(sys.prefix, package)
    if (unpacked / programs / SPEAKERS[kind]).exists():
        libraries = sorted({str(library.parent) for library in unpacked.glob("**/lib*.so.*")})
        return unpacked / programs, {"LD_LIBRARY_PATH": ":".join(libraries)}
    if found := shutil.which(SPEAKERS[kind], path=f"/{programs}:/usr/libexec/frr:/usr/local/sbin"):
        return Path(found).parent, {}
    raise StateError(f"{kind} is missing: `apt install {package}`, or `make install`")


def pid_of(host: str, program: str) -> int | None:
    """Return the PID of a program on a host, or None if it does not run.

    A program inherits a lock on its file, so a stale PID is never returned.
    """
    try:
        file = (directory_of(host) / f"{program}.lock").open()
    except FileNotFoundError:
        return None
    with file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return int(file.read() or 0) or None
    return None


def start(kind: str, config: ClusterConfig, host: str) -> None:
    """Start those of the daemon's programs that do not run on a host. Raises StateError."""
    if not (text := configuration(kind, config, host)):
        return
    directory = directory_of(host)
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    (directory / f"{kind}.conf").write_text(text)
    (directory / "group").write_text("root:x:0:\nfrrvty:x:0:root\n")
    if host in config.nodes:
        done = run_with_idle_timeout([*_nsenter(host), "nft", _TRACK], START_S)
        if done.returncode:
            raise StateError(f"nft failed on {host}: {done.stderr.strip()}")
    for program in PROGRAMS[kind]:
        if pid_of(host, program) is None:
            _launch(kind, host, program)


def _nsenter(host: str) -> list[str]:
    """Return the command prefix that runs a program in a host's network namespace."""
    return ["nsenter", f"--net={namespace_path(namespace_of(host))}"]


def _launch(kind: str, host: str, program: str) -> None:
    """Start one program as an orphan, and wait for its control socket. Raises StateError."""
    (programs, variables) = _installation(kind)
    directory = directory_of(host)
    control = directory / _SOCKETS[program]
    conf = directory / f"{kind}.conf"
    command: list[str | Path] = [*_nsenter(host)]
    if kind == "bird":
        command += [programs / program, "-d", "-c", conf, "-s", control]
    else:
        command += [
            "unshare", "--mount", "--propagation", "slave", "sh", "-c", _FRR_SANDBOX, "sh",
            programs / program, "-u", "root", "-g", "root", "-P", "0", "--log", "stdout",
            "-f", conf if program == "bgpd" else os.devnull, "-i", directory / f"{program}.pid",
            "-z", directory / "zserv.api", "--vty_socket", directory, "--limit-fds", "1024",
        ]  # fmt: skip
    if program == "zebra":
        # Otherwise zebra changes an IPv6 route by deleting and adding it, which drops packets.
        command.append("--v6-rr-semantics")
    control.unlink(missing_ok=True)
    with (directory / f"{program}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        subprocess.run(
            ["sh", "-c", '"$@" 9>&1 >>log 2>&1 & echo $!', "sh", *command], stdout=lock,
            cwd=directory, env=os.environ | variables, start_new_session=True, check=True,
        )  # fmt: skip
    wait_until(START_S, lambda: control.exists() or pid_of(host, program) is None)
    if not control.exists():
        last = (directory / "log").read_text(errors="replace").strip().rpartition("\n")[2]
        raise StateError(f"{program} did not start on {host}: {last}")


# ---- what the routers have learned --------------------------------------------------------------


def _routes(host: str, table: int, protocol: int) -> list[KernelRoute]:
    """Return a host's routes of one table and protocol."""
    return call_in(namespace_of(host), lambda: routes_of_protocol(table, protocol))


def announced_metrics(gateway: str) -> dict[str, int]:
    """Return the metric of each prefix that hafw-roled announces on a gateway."""
    return {route.to: route.metric for route in _routes(gateway, ANNOUNCE_TABLE, PROTOCOL)}


def learned(kind: str, config: ClusterConfig, segment: str) -> dict[str, set[str]]:
    """Return the gateways to which the kernel of a segment's router sends each prefix."""
    sessions = [session for session in peerings(config) if session.segment == segment]
    names = {str(session.address): session.gateway for session in sessions}
    routes = _routes(sessions[0].router, MAIN_TABLE, _ROUTE_PROTOCOLS[kind])
    return {route.to: {names.get(via, via) for via in route.via} for route in routes}


def _count_sound_connections() -> int:
    """Count this namespace's established BGP connections that are not retransmitting.

    After a short cut, a session that still retransmits may yet run into its hold time.
    """
    tables = (Path("/proc/thread-self/net", name).read_text() for name in ("tcp", "tcp6"))
    rows = (line.split() for table in tables for line in table.splitlines()[1:])
    return sum(
        _BGP_PORT in (int(near[-4:], 16), int(far[-4:], 16)) and not int(retransmits, 16)
        for _, near, far, state, _, _, retransmits, *_ in rows
        if int(state, 16) == _TCP_ESTABLISHED
    )


def not_ready(kind: str, config: ClusterConfig) -> list[str]:
    """Return why routing has not settled: all candidates announce, and routers use the best."""
    gateways = {name for group in config.groups.values() for name in group.order}
    metrics = {name: announced_metrics(name) for name in gateways}
    routes = {segment: learned(kind, config, segment) for segment in config.routed.segments}
    sessions = Counter(
        host for session in peerings(config) for host in (session.gateway, session.router)
    )
    missing = [
        f"{host} does not have all its BGP sessions yet"
        for host, count in sessions.items()
        if call_in(namespace_of(host), _count_sound_connections) < count
    ]
    for name, group in config.groups.items():
        for segment, network in config.announced_by(name):
            offers = {
                gateway: announced[str(network)]
                for gateway, announced in metrics.items()
                if str(network) in announced
            }
            missing += [
                f"{gateway} does not announce yet"
                for gateway in group.order
                if gateway not in offers
            ]
            best = {
                gateway for gateway, metric in offers.items() if metric == min(offers.values())
            }
            if routes[segment].get(str(network)) != best:
                missing.append(f"the router of {segment} has not learned the best routes yet")
    return list(dict.fromkeys(missing))
