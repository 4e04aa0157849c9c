"""Use a cluster that runs in containers as this machine's lab.

`adopt` creates symbolic links where the lab expects its parts, and renames the bridge ports to
match the lab's switch::

    /run/netns/hafw-HOST     the network namespace of a container
    /run/netns/hafw-sw       the network namespace with the bridges
    /run/hafw                the directory that the containers share for sockets
    /sys/fs/bpf/hafw         the directory that they share for BPF pins

Drills, probes and checkers then work as in a lab of namespaces. `remove_adoption_links` removes
the links without affecting the containers. Containers are recognized by their init process
(`hafw.lab.container`), whatever started them.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from pyroute2 import IPRoute, NetlinkError

from cluster.gate.deadlines import mount_bpffs
from hafw.base.errors import KernelError, RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import all_pids
from hafw.config.load import load_cluster
from hafw.kernel import netns
from hafw.lab import container, files, topology
from hafw.lab.files import LabState, lab_directory, run_root
from hafw.lab.namespaces import (
    SWITCH,
    call_in,
    is_container,
    namespace_inode,
    namespace_of,
    read_cmdline,
)
from hafw.lab.timeouts import wait_until

BRIDGE_PREFIX = "hafw-"
"""The prefix of the bridge names in docker-compose.yml."""
NAMED_BOUND_S = 20.0


def is_adopted() -> bool:
    """Return True if the lab consists of adopted containers, even if they have since stopped."""
    return run_root().is_symlink()


def adopt(source: Path) -> None:
    """Make the running containers this machine's lab.

    Raises RefusedError if the machine already has a lab or a node, or if two containers claim one
    host name. Raises StateError or KernelError for other failures.
    """
    remove_adoption_links()
    found = _containers()
    if not found:
        raise StateError(
            "no container of hafw's docker-compose.yml runs here: `docker compose up -d` first"
        )
    roots = {host: Path(f"/proc/{pid}/root") for host, pid in found.items()}
    config = load_cluster(next(iter(roots.values())) / str(container.CONFIG)[1:])
    plan = topology.plan(config)
    if missing := {host.name for host in plan.hosts} - found.keys():
        raise StateError(f"no container runs for {', '.join(sorted(missing))}")
    mount_bpffs()
    root = roots[next(iter(config.nodes))]
    try:
        _link(run_root(), root / "run/hafw")
        _link(_pins(), root / "sys/fs/bpf/hafw")
        for name, pid in found.items():
            _link(netns.path_of(namespace_of(name)), Path(f"/proc/{pid}/ns/net"))
        _link(netns.path_of(namespace_of(SWITCH)), _switch())
        if not wait_until(NAMED_BOUND_S, lambda: all(map(_has_named_devices, plan.hosts))):
            raise StateError("the containers have no devices of the lab: `docker compose logs`")
        for host in plan.hosts:
            _name_ports(host)
        lab_directory().mkdir(exist_ok=True)
        for name in ("cluster.yaml", "policy.yaml"):
            text = (root / "etc/hafw" / name).read_text()
            (lab_directory() / name).write_text(text)
        files.write_state(
            LabState(
                complete=True,
                bare=False,
                heartbeat_ms=None,
                lease_ms=None,
                without=(),
                source=str(source),
                nodes=tuple(config.nodes),
                namespaces={name: namespace_inode(name) or 0 for name in plan.namespaces},
            )
        )
    except BaseException:
        remove_adoption_links()
        raise


def remove_adoption_links() -> bool:
    """Remove the symbolic links that `adopt` created. Return False if there were none."""
    if not is_adopted():
        return False
    links = [_pins(), run_root()]  # The run directory goes last: `is_adopted` tests it.
    for link in [*netns.NETNS_DIR.glob(namespace_of("*")), *links]:
        if link.is_symlink():
            link.unlink()
    return True


def _pins() -> Path:
    """Return the bpffs directory that holds the BPF pins of all nodes."""
    return NodePaths("lab").bpf.parent


def _link(name: Path, target: Path) -> None:
    """Create the symbolic link `name` to `target`. Raises RefusedError if the name is in use."""
    name.parent.mkdir(mode=0o755, exist_ok=True)
    with suppress(OSError):
        name.rmdir()  # An earlier lab may have left an empty directory.
    try:
        name.symlink_to(target)
    except FileExistsError:
        raise RefusedError(
            f"{name} exists: there is a lab or a node on this machine already; "
            "`hafwctl lab down` removes a lab"
        ) from None


def _containers() -> dict[str, int]:
    """Return the PID of the init process of each running container, by host name."""
    found: dict[str, int] = {}
    for pid in all_pids():
        words = read_cmdline(pid)
        if words[1:3] == ["-m", container.__name__] and is_container(pid):
            if words[3] in found:
                raise RefusedError(f"two containers are {words[3]}; stop one of the clusters")
            found[words[3]] = pid
    return found


def _switch() -> Path:
    """Return the path of the network namespace in which Docker created the lab's bridges."""
    candidates = {netns.inode(): Path("/proc/1/ns/net")}
    for pid in all_pids():
        with suppress(OSError):
            if Path(f"/proc/{pid}/comm").read_text().strip() == "dockerd":
                space = Path(f"/proc/{pid}/ns/net")
                candidates[netns.inode(space)] = space
    for space in reversed(candidates.values()):  # Try PID 1 last: even root may be denied access.
        with netns.entered(space), IPRoute() as ipr:
            if ipr.link_lookup(ifname=BRIDGE_PREFIX + topology.LAN):
                return space
    raise StateError(f"no network namespace with a bridge {BRIDGE_PREFIX}{topology.LAN} was found")


def _has_named_devices(host: topology.Host) -> bool:
    """Return True once the container has given its interfaces their planned names."""
    return {port.device for port in host.ports} <= topology.links_of(host.namespace).keys()


def _name_ports(host: topology.Host) -> None:
    """Rename the bridge ports that connect a host's interfaces to the lab's port names."""

    def others() -> dict[str, int]:
        with IPRoute() as ipr:
            return {link.get("ifname"): link.get("link") for link in ipr.link("dump")}

    def rename() -> None:
        with IPRoute() as ipr:
            for port in host.ports:
                ipr.link("set", index=peers[port.device], ifname=port.port)

    peers = call_in(host.namespace, others)
    try:
        call_in(namespace_of(SWITCH), rename)
    except NetlinkError as error:
        raise KernelError(error.code, "naming the ports", host.name, str(error)) from None
