"""Set up a node's sysctls and VLANs, its group interfaces behind their gate, and its VIPs. Shell.

The set-up is idempotent: what is correct is left alone, so a running ACTIVE node loses no packet.
`cluster.gate.device_plan.plan` orders the changes so that no device is ever up without its gate.
Forwarding is not switched on here, but after a policy is loaded.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import assert_never

from cluster.gate import attachment as gate
from cluster.gate import deadlines as gate_page
from cluster.gate import program as gate_program
from cluster.gate.device_plan import (
    AddAddress,
    AttachGate,
    BypassBroadcastQueue,
    CreateDevice,
    DeleteDevice,
    DeviceStep,
    ObservedDevices,
    RemoveAddress,
    SetDown,
    SetMtu,
    SetUp,
    UnpinDevice,
    UnpinGroup,
    is_own_device,
    plan,
)
from cluster.gate.look_answer import outdated_look_answers
from cluster.gate.open_mark import mark_open
from cluster.gate.own_mac import MacTranslation, remove_mac_translation
from cluster.gate.own_packets import (
    Vips,
    attach_own_gate,
    own_gate_is_right,
    remove_own_gate,
    why_no_own_gate,
)
from cluster.gate.renamed import block_forwarding, blocks_exactly
from cluster.gate.source_mac import source_mac_repairs
from hafw.base.conditions import Condition, hafwd
from hafw.base.errors import HafwError, KernelError, StateError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import ensure_run_directory, running_pid
from hafw.config.attraction import created_interfaces
from hafw.config.attraction.model import GroupInterface
from hafw.config.model import ClusterConfig
from hafw.config.providers import derived_mac
from hafw.config.sections import NodeConfig
from hafw.features.inspection.path import remove_inspection_path
from hafw.features.network.interfaces import (
    renamed_interfaces,
    require_free_names,
    system_interface_conditions,
    uses_ipv6,
    with_node,
)
from hafw.features.network.proxy_arp import proxy_repairs
from hafw.features.network.relay_path import remove_relay_path
from hafw.features.network.sysctls import interface_sysctls, node_sysctls, virtual_sysctls
from hafw.features.network.vlans import (
    OWN_GROUP,
    CreateVlan,
    SetVlanUp,
    VlanStep,
    is_own_vlan,
    plan_vlans,
    require_free_vlan_names,
    vlan_conditions,
)
from hafw.kernel import sysctl
from hafw.kernel.bpf import ADMIT_NAME, closing, tcx_remove_named
from hafw.kernel.device_list import DeviceState, index_of, is_up, mac_of
from hafw.kernel.features import missing_features
from hafw.kernel.links import LinkEditor
from hafw.runtime.repair_log import Adjustment


class SegmentSetupError(StateError):
    """The kernel refused to set up some segments. The rest of the node is ready."""


def prepare_node(
    config: ClusterConfig, node_name: str, *, gate_always_pass: bool = False
) -> list[str]:
    """Set up a node's sysctls, gate, group interfaces and VIPs; describe each change made.

    A segment whose interface is missing is skipped. `gate_always_pass` attaches programs that
    never drop, for drills that must fail. Raises StateError (missing kernel feature, private mount
    namespace) and KernelError; what was not reached is then down or missing, never open. If the
    kernel refuses only some interfaces, the others are set up before SegmentSetupError is raised.
    """
    node = _node_config(config, node_name)
    missing = missing_features(node.role, ipv6=uses_ipv6(config, node_name))
    if missing:
        raise StateError("; ".join(missing))
    paths = NodePaths(node_name)
    with LinkEditor() as links, _lock(paths):
        if node.role == "witness":
            return []
        devices = links.devices()
        wanted = created_interfaces(config, node_name)
        require_free_names(node_name, wanted, devices)
        require_free_vlan_names(config, node_name, devices)
        changes = _apply_sysctls(sysctl.GATEWAY)
        segments = _SegmentSetup(node, wanted, links, paths, always_pass=gate_always_pass)
        changes += segments.apply_sysctls(devices)  # First: an address may need them.
        changes += segments.free_line_macs(devices)
        if vlan_steps := plan_vlans(config, node_name, devices):
            changes += segments.set_up_vlans(vlan_steps)
            devices = links.devices()
        if gate_page.ensure_map(paths):
            changes.append("pinned a closed gate")
        if gate_always_pass and gate_page.set_always_pass(paths, True):
            changes.append("UNSAFE: the gate never drops from now on (drill)")
        if gate.upgrade_programs(paths):
            changes.append("replaced the gate's programs")
        changes += _update_own_gate(config, node_name, paths, always_pass=gate_always_pass)
        changes += _block_renamed(config, node_name, paths, devices)
        found = _observe(paths, wanted, devices, always_pass=gate_always_pass)
        steps, deferred = _defer_gate_writes(paths, plan(wanted, found))
        # In this order, no interface is up that could send a forbidden virtual MAC.
        removals: list[DeviceStep] = [
            step for step in steps if isinstance(step, SetDown | DeleteDevice)
        ]
        changes += segments.carry_out(removals)
        changes += segments.translate_macs(MacTranslation(config, paths))
        changes += segments.carry_out([step for step in steps if step not in removals])
        after = links.devices()
        changes += segments.answer_looks(after)
        changes += segments.apply_sysctls(after)
        found = _observe(paths, wanted, after, always_pass=gate_always_pass)
        unsettled = {*segments.refused, *_replaced(devices, after)}
        left = [
            step
            for step in plan(wanted, found)
            if step not in deferred and segments.interface_of(step) not in unsettled
        ]
        if left:
            raise StateError(
                f"node {node_name} is not as it was just set up: "
                + "; ".join(_describe_fault(step) for step in left)
                + "; another program changes the same devices"
            )
        if not gate_always_pass and gate_page.set_always_pass(paths, False):
            changes.append("the gate drops again")
        # An interface that disappeared meanwhile is a missing one, which is no failure.
        if refused := [
            f"{device}: {why}"
            for device, why in segments.refused.items()
            if index_of(device) or device in segments.not_created
        ]:
            raise SegmentSetupError(f"node {node_name}, interface " + "; ".join(refused))
    return changes + [f"left for later: {_describe_fault(s)}: leased is running" for s in deferred]


def teardown_node(config: ClusterConfig, node_name: str) -> list[str]:
    """Remove a node's group interfaces and VLANs, then its BPF pins; describe each removal.

    The devices go first, because a device without its pins would be open. Raises StateError while
    hafw-leased runs, which would go on renewing a lease for a gate that no longer exists.
    """
    _node_config(config, node_name)
    paths = NodePaths(node_name)
    pid = running_pid(paths, "leased")
    if pid is not None:
        raise StateError(
            f"node {node_name} cannot be taken down: hafw-leased is running (pid {pid}); stop "
            "hafwd, which stops it, first"
        )
    kinds = {device.name: device.kind for device in created_interfaces(config, node_name)}
    with LinkEditor() as links, _lock(paths):
        own = [
            device
            for device in links.devices()
            if is_own_device(device) or kinds.get(device.name) == device.kind
        ]
        for device in own:
            links.set_up(device.name, up=False)
        for device in own:
            links.delete(device.name)
        changes = [f"removed {device.name}" for device in own]
        for vlan in filter(is_own_vlan, links.devices()):
            links.delete(vlan.name)
            changes.append(f"removed {vlan.name}")
        changes += _return_line_macs(node_name, created_interfaces(config, node_name), links)
        mark_open(paths, {})  # Devices that stay.
        remove_inspection_path(paths)
        remove_relay_path(paths)
        left = links.devices()
        for _, remove in (*proxy_repairs([], left), *source_mac_repairs(paths, {}, left)):
            remove()
        remove_mac_translation(left)
        for link in config.nodes[node_name].links.values():
            if paths.bpf.is_dir() and (index := index_of(link.device)):
                tcx_remove_named(ADMIT_NAME, index, link.device)
        if paths.bpf.is_dir():
            gate_page.check_bpffs(paths)
            gate.forget_all(paths)
            changes.append(f"removed {paths.bpf}")
    return changes


def check_node(
    config: ClusterConfig, node_name: str, *, gate_always_pass: bool = False
) -> list[str]:
    """Return a sentence for each fault in a node's devices, gate and sysctls. Nothing is changed.

    Raises StateError for a node that the configuration does not have.
    """
    repairable, others = find_problems(config, node_name, gate_always_pass=gate_always_pass)
    return others + repairable


def find_problems(
    config: ClusterConfig, node_name: str, *, gate_always_pass: bool = False
) -> tuple[list[str], list[str]]:
    """Return the result of `inspect_node`, with the conditions as sentences."""
    repairable, others = inspect_node(config, node_name, gate_always_pass=gate_always_pass)
    return repairable, [with_node(node_name, condition) for condition in others]


def inspect_node(
    config: ClusterConfig, node_name: str, *, gate_always_pass: bool = False
) -> tuple[list[str], list[Condition]]:
    """Return the faults that `prepare_node` repairs, and those that the operator must repair.

    The second kind is, for example, an interface that is down or lacks its address. Nothing is
    changed. Raises StateError for a node that the configuration does not have.
    """
    node = _node_config(config, node_name)
    paths = NodePaths(node_name)
    with LinkEditor() as links:
        devices = links.devices()
    wanted = created_interfaces(config, node_name)
    try:
        require_free_names(node_name, wanted, devices)
        require_free_vlan_names(config, node_name, devices)
    except StateError as error:
        return [str(error)], []
    others = system_interface_conditions(config, node_name, devices)
    others += vlan_conditions(config, node_name, devices)
    others += [
        hafwd.INTERFACE_RENAMED(interface=name, text=device.name)
        for device, name in renamed_interfaces(config, node_name, devices).items()
    ]
    problems: list[str] = []
    if node.role == "witness":
        return problems, others
    try:
        reader = gate_page.GateReader.open(paths)
        if reader.always_pass and not gate_always_pass:
            problems.append("the gate never drops: a drill left it so; prepare the node again")
        reader.close()
    except HafwError as error:
        problems.append(str(error))
    found = _observe(paths, wanted, devices, always_pass=gate_always_pass)
    steps, _ = _defer_gate_writes(paths, plan(wanted, found))
    missing = {step.device.name for step in steps if isinstance(step, CreateDevice)}
    problems += map(_describe_fault, plan_vlans(config, node_name, devices))
    problems += [text for text in map(_describe_fault, steps) if text]
    problems += [
        f"{line.parent} has the MAC of provider {line.provider}"
        for line in _lines_with_port_mac(wanted, devices)
    ]
    problems += MacTranslation(config, paths).faults(devices)
    problems += [  # The card's MAC may change in normal operation, as that of a bond does.
        Adjustment(f"{answer.interface.name} does not answer looks from the card's MAC")
        for answer in outdated_look_answers(wanted, devices)
    ]
    if not blocks_exactly(paths, _indexes_to_block(config, node_name, devices)):
        problems.append("an interface was renamed")
    if lacking := why_no_own_gate():
        others.append(hafwd.OWN_PACKETS_NOT_GATED(reason=lacking))
    elif not gate_always_pass and not problems:
        try:
            if not own_gate_is_right(paths, vips_of(config, node_name)):
                problems.append("what this node sends itself with a VIP's address is not gated")
        except HafwError as error:
            problems.append(str(error))
    settings = node_sysctls(node, found.parents)
    for device in wanted:
        if device.parent in found.parents and device.name not in missing:
            settings += virtual_sysctls(device)
    try:
        problems += [
            f"{s.key} is {sysctl.read(s.key)} and must be {s.value}: {s.why}"
            for s in sysctl.differences(settings)
        ]
    except HafwError as error:
        problems.append(str(error))
    return problems, others


# ---- parts --------------------------------------------------------------------------------------


class _SegmentSetup:
    """The part of one set-up that is done per interface, so that a refusal stops only that one."""

    def __init__(
        self,
        node: NodeConfig,
        wanted: list[GroupInterface],
        links: LinkEditor,
        paths: NodePaths,
        *,
        always_pass: bool,
    ) -> None:
        self._node_config = node
        self._wanted = wanted
        self._links = links
        self._paths = paths
        self._always_pass = always_pass
        self._parents = {device.name: device.parent for device in wanted}
        self.refused: dict[str, KernelError] = {}
        """The kernel's first refusal for each segment's interface."""
        self.not_created: set[str] = set()
        """The VLAN interfaces that the kernel has refused to create."""

    def apply_sysctls(self, devices: list[DeviceState]) -> list[str]:
        """Apply the settings of those interfaces and group interfaces that are in `devices`."""
        present = {device.name for device in devices}
        changes = []
        for interface in sorted(
            {port.device for port in self._node_config.segments.values()} & present
        ):
            settings = interface_sysctls(self._node_config, interface)
            for device in self._wanted:
                if device.parent == interface and device.name in present:
                    settings += virtual_sysctls(device)
            try:
                changes += _apply_sysctls(settings)
            except KernelError as error:
                self.refused.setdefault(interface, error)
        return changes

    def set_up_vlans(self, steps: list[VlanStep]) -> list[str]:
        """Carry out the steps for VLANs. After a refusal, that VLAN's other steps are left out."""
        changes = []
        for step in steps:
            if step.name in self.refused:
                continue
            try:
                if isinstance(step, SetVlanUp):  # First, or it would accept router advertisements.
                    changes += _apply_sysctls(interface_sysctls(self._node_config, step.name))
                changes.append(_carry_out(step, self._links, self._paths, self._always_pass))
            except KernelError as error:
                self.refused[step.name] = error
                if isinstance(step, CreateVlan):
                    self.not_created.add(step.name)
        return changes

    def free_line_macs(self, devices: list[DeviceState]) -> list[str]:
        """Give each port that has its line's MAC another one, because a macvlan cannot share it.

        This is the case after each boot of the gateway whose card the provider knows.
        """
        changes = []
        for line in _lines_with_port_mac(self._wanted, devices):
            mac = _substitute_mac(self._paths.node, line)
            try:
                self._links.set_mac(line.parent, mac)
            except KernelError as error:
                self.refused.setdefault(line.parent, error)
            else:
                changes.append(
                    f"gave {line.parent} the MAC {mac}, because {line.name} has its own"
                )
        return changes

    def carry_out(self, steps: list[DeviceStep]) -> list[str]:
        """Carry out the steps. After a refusal, nothing more is built on that interface."""
        changes = []
        for step in steps:
            interface = self.interface_of(step)
            if interface in self.refused and isinstance(
                step, CreateDevice | AttachGate | SetUp | AddAddress
            ):
                continue
            try:
                changes.append(_carry_out(step, self._links, self._paths, self._always_pass))
            except KernelError as error:
                if interface is None:
                    raise
                self.refused.setdefault(interface, error)
        return changes

    def translate_macs(self, translation: MacTranslation) -> list[str]:
        """Bring the programs of `own_mac` up to date. A group interface without them goes down."""
        changes = []
        devices = self._links.devices()
        for device in devices:
            try:
                if translation.update(device, devices):
                    changes.append(f"set which MAC the VIPs have on {device.name}")
            except KernelError as error:
                self.refused.setdefault(device.name, error)
                interface = translation.wanted.get(device.name)
                if interface and is_up(interface.name):
                    changes += self.carry_out([SetDown(interface.name, "own_mac has failed")])
        return changes

    def answer_looks(self, devices: list[DeviceState]) -> list[str]:
        """Bring the programs that answer other gateways' looks up to date."""
        changes = []
        for answer in outdated_look_answers(self._wanted, devices):
            try:
                answer.attach()
            except KernelError as error:
                self.refused.setdefault(answer.interface.parent, error)
            else:
                changes.append(f"let {answer.interface.name} answer looks from {answer.card_mac}")
        return changes

    def interface_of(self, step: DeviceStep) -> str | None:
        """Return the segment's interface that a step concerns, or None if it concerns none."""
        if isinstance(step, UnpinGroup):
            return None
        name = (
            step.device.name if isinstance(step, CreateDevice | AttachGate | SetUp) else step.name
        )
        return self._parents.get(name)


def _lines_with_port_mac(
    wanted: list[GroupInterface], devices: list[DeviceState]
) -> list[GroupInterface]:
    """Return the interfaces of the providers' lines whose port has the line's MAC."""
    macs = {device.name: device.mac for device in devices}
    return [line for line in wanted if line.provider and macs.get(line.parent) == line.mac]


def _substitute_mac(node_name: str, line: GroupInterface) -> str:
    """Return the MAC of a port whose own MAC a line has taken."""
    return derived_mac(node_name, line.mac)


def _return_line_macs(
    node_name: str, wanted: list[GroupInterface], links: LinkEditor
) -> list[str]:
    """Give the ports back the MACs that lines have taken, and describe each change."""
    changes = []
    for line in wanted:
        if line.provider and mac_of(line.parent) == _substitute_mac(node_name, line):
            links.set_mac(line.parent, line.mac)
            changes.append(f"gave {line.parent} its MAC {line.mac} back")
    return changes


def _apply_sysctls(settings: Iterable[sysctl.Sysctl]) -> list[str]:
    """Apply sysctls, and describe each one that had to be changed."""
    return [f"set {setting.key} = {setting.value}" for setting in sysctl.apply(settings)]


def _replaced(before: list[DeviceState], after: list[DeviceState]) -> set[str]:
    """Return the names of the devices that appeared, disappeared or were created again."""
    old, new = (
        {(device.name, device.ifindex) for device in devices} for devices in (before, after)
    )
    return {name for name, _ in old ^ new}


def _node_config(config: ClusterConfig, node_name: str) -> NodeConfig:
    """Return the configuration of a node; raise StateError if there is no such node."""
    node = config.nodes.get(node_name)
    if node is None:
        known = ", ".join(sorted(config.nodes))
        raise StateError(f"there is no node {node_name} in the configuration; it has: {known}")
    return node


@contextmanager
def _lock(paths: NodePaths) -> Iterator[None]:
    """Hold the node's set-up lock during the block, waiting for another set-up to finish."""
    ensure_run_directory(paths)
    fd = os.open(paths.lock("setup"), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    with closing(fd):
        fcntl.flock(fd, fcntl.LOCK_EX)
        yield


def _defer_gate_writes(
    paths: NodePaths, steps: list[DeviceStep]
) -> tuple[list[DeviceStep], list[DeviceStep]]:
    """Split the steps into those to carry out now and those to defer while hafw-leased runs.

    Only the holder of hafw-leased's lock may write the gate's page. The group's devices are
    removed either way.
    """
    writes: list[DeviceStep] = [step for step in steps if isinstance(step, UnpinGroup)]
    if not writes or running_pid(paths, "leased") is None:
        return steps, []
    return [step for step in steps if step not in writes], writes


def vips_of(config: ClusterConfig, node_name: str) -> Vips:
    """Map each VIP of the groups that this node is a candidate for to its group's index.

    A packet from a link-local VIP leaves by the group's interface, whose own gate suffices.
    """
    return {
        vip: group.index
        for group in config.groups.values()
        if node_name in group.order
        for vips in group.routable_vips.values()
        for vip in vips
    }


def _update_own_gate(
    config: ClusterConfig, node_name: str, paths: NodePaths, *, always_pass: bool
) -> list[str]:
    """Attach the gate for locally sent packets, or remove it for a drill; describe the change."""
    if always_pass:
        remove_own_gate(paths)
        return []
    if why_no_own_gate() or not attach_own_gate(paths, vips_of(config, node_name)):
        return []  # Without this gate the node behaves as with keepalived, and has an alarm.
    return ["gated what this node sends itself with a VIP's address"]


def _indexes_to_block(
    config: ClusterConfig, node_name: str, devices: list[DeviceState]
) -> list[int]:
    """Return the indexes of the renamed interfaces, or none if this kernel cannot block them."""
    renamed = renamed_interfaces(config, node_name, devices)
    return [] if why_no_own_gate() else [device.ifindex for device in renamed]


def _block_renamed(
    config: ClusterConfig, node_name: str, paths: NodePaths, devices: list[DeviceState]
) -> list[str]:
    """Block forwarding through exactly the renamed interfaces, and describe the change, if any."""
    indexes = _indexes_to_block(config, node_name, devices)
    if not block_forwarding(paths, indexes):
        return []
    return [f"{'blocked' if indexes else 'unblocked'} forwarding through renamed interfaces"]


def _observe(
    paths: NodePaths,
    wanted: list[GroupInterface],
    devices: list[DeviceState],
    *,
    always_pass: bool,
) -> ObservedDevices:
    """Return the current devices, gate programs and pins, as the input of the set-up plan."""
    state = gate.HookState.ALWAYS_PASS if always_pass else gate.HookState.GATE
    current = {
        index: gate.programs_current(paths, index, always_pass=always_pass)
        for index in gate.pinned_groups(paths)
    }
    return ObservedDevices(
        devices=tuple(devices),
        parents={device.name: device.ifindex for device in devices},
        gated=frozenset(
            device.name
            for device in wanted
            if current.get(device.group_index)
            and all(
                gate.hook_state(paths, device.group_index, device.name, hook) is state
                for hook in gate_program.Hook
            )
        ),
        pinned_devices=tuple(gate.pinned_devices(paths)),
        pinned_groups=tuple(gate.pinned_groups(paths)),
    )


def _carry_out(
    step: DeviceStep | VlanStep, links: LinkEditor, paths: NodePaths, always_pass: bool
) -> str:
    """Carry out one step of the set-up plan in the kernel, and describe what was done."""
    match step:
        case SetDown(name, reason):
            links.set_up(name, up=False)
            return f"took {name} down: {reason}"
        case DeleteDevice(name, reason):
            links.delete(name)
            return f"removed {name}: {reason}"
        case UnpinDevice(name):
            gate.forget_device(paths, name)
            return f"removed the pins of {name}"
        case CreateDevice(device):
            links.create(device, links.ifindex(device.parent))
            return f"created {device.name} on {device.parent} with {device.mac}"
        case CreateVlan(name, parent, vlan_id):
            links.create_vlan(name, parent, vlan_id, OWN_GROUP)
            return f"created {name} as VLAN {vlan_id} on {parent}"
        case SetVlanUp(name):
            links.set_up(name, up=True)
            return f"took {name} up"
        case SetMtu(name, mtu):
            links.set_mtu(name, mtu)
            return f"raised the MTU of {name} to {mtu}"
        case BypassBroadcastQueue(name):
            links.bypass_broadcast_queue(name)
            return f"turned the broadcast queue of {name} off"
        case AttachGate(device):
            # While the device is down: once it is up, the kernel gives it a link-local itself.
            sysctl.apply(virtual_sysctls(device))
            ifindex = links.ifindex(device.name)
            gate.attach(paths, device.group_index, device.name, ifindex, always_pass=always_pass)
            return f"attached the gate to {device.name}"
        case SetUp(device):
            if not gate.attached(paths, device.name, enforcing=not always_pass):
                raise StateError(
                    f"{device.name}: the gate is not on both hooks after it was attached; "
                    "the device stays down"
                )
            links.set_up(device.name, up=True)
            return f"took {device.name} up"
        case RemoveAddress(name, address):
            links.remove_address(name, address)
            return f"removed {address} from {name}"
        case AddAddress(name, address):
            links.add_address(name, address)
            return f"added {address} to {name}"
        case UnpinGroup(index):
            gate.forget_group(paths, index)
            return f"closed and removed the gate of group {index}"
        case _:
            assert_never(step)


def _describe_fault(step: DeviceStep | VlanStep) -> str:
    """Return a sentence that names the fault which a step of the set-up plan would repair."""
    match step:
        case SetDown(name, reason) | DeleteDevice(name, reason):
            return f"{name}: {reason}"
        case UnpinDevice(name):
            return f"{name} is gone or not configured, its pins are still there"
        case CreateDevice(device):
            return f"{device.name} is missing (group {device.group}, segment {device.segment})"
        case CreateVlan(name, parent, vlan_id):
            return f"{name} is missing (VLAN {vlan_id} on {parent})"
        case SetVlanUp(name):
            return f"{name} is not up"
        case SetMtu(name, mtu):
            return Adjustment(f"{name} has a smaller MTU than its parent, which has {mtu}")
        case BypassBroadcastQueue(name):
            return Adjustment(f"{name} queues broadcasts")
        case AttachGate(device):
            return f"{device.name}: the gate is not on both hooks"
        case SetUp(device):
            return f"{device.name} is not up"
        case RemoveAddress(name, address, vip=True):
            return f"{name} has the VIP {address}, for which every node would answer: keepalived?"
        case RemoveAddress(name, address):
            return f"{name} has {address}, which is not configured or not usable"
        case AddAddress(name, address):
            return f"{name} lacks {address}"
        case UnpinGroup(index):
            return f"group {index} is not configured, its gate is still there"
        case _:
            assert_never(step)
