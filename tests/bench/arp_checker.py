"""The ARP checker's process: find out which gateways answer ARP requests for the VIP.

Run as `python -m tests.bench.arp_checker --config FILE --switch hafw-sw --vip V4`. Every
millisecond it sends one numbered request to each gateway (`hafw.lab.checkers.injection`). If two
gateways answer the same number, both are ACTIVE, whatever they report themselves.

The request carries the number in its sender MAC and has no sender IP address (an RFC 5227 probe),
so it creates no neighbour entry. The replies are captured and then dropped before the bridge, so
that the checker does not teach the switch where the virtual MAC is.
"""

from __future__ import annotations

import argparse
import struct
from ipaddress import ip_address
from pathlib import Path

from hafw.config.daemon_main import load_cluster
from hafw.config.model import ClusterConfig
from hafw.kernel.nft.libnftables import Nftables
from hafw.kernel.socket_filter import assemble
from hafw.lab.checkers.injection import SequenceInjector, port_of
from hafw.lab.checkers.processes import InjectingChecker
from hafw.lab.namespaces import call_in
from hafw.lab.probes.loop import Loop

TABLE = "netdev hafw_answers"
MARK = 0x6A68
"""The first two bytes of the requests' sender MAC: locally administered, unicast."""
_HEADER = struct.Struct("!6s6sH")
_ARP = struct.Struct("!HHBBH6s4s6s4s")
_ETH_P_ARP = 0x0806
_ETH_P_IP = 0x0800
_REQUEST = 1
_REPLY = 2
_LDH = 0x28
_JEQ = 0x15
_FILTER = assemble(
    [
        (_LDH, "", "", 12),
        (_JEQ, "", "drop", _ETH_P_ARP),
        (_LDH, "", "", 20),
        (_JEQ, "", "drop", _REPLY),
        (_LDH, "", "", 32),
        (_JEQ, "pass", "drop", MARK),
    ]
)
"""The socket filter that accepts only ARP replies to this checker's MACs."""


def build_request(vip: str, seq: int) -> bytes:
    """Build a broadcast ARP request for the VIP, with `seq` encoded in the sender MAC."""
    asker = struct.pack("!HI", MARK, seq & 0xFFFFFFFF)
    body = _ARP.pack(
        1, _ETH_P_IP, 6, 4, _REQUEST, asker, bytes(4), bytes(6), ip_address(vip).packed
    )
    return _HEADER.pack(b"\xff" * 6, asker, _ETH_P_ARP) + body


def parse_answer(frame: bytes, vip: str) -> int | None:
    """Return the sequence number in an ARP reply for the VIP, or None for any other frame."""
    if len(frame) < _HEADER.size + _ARP.size:
        return None
    fields = _ARP.unpack_from(frame, _HEADER.size)
    mark, seq = struct.unpack("!HI", fields[7])
    is_ours = fields[4] == _REPLY and mark == MARK and fields[6] == ip_address(vip).packed
    return int(seq) if is_ours else None


class ArpInjector(SequenceInjector):
    """An injector that sends each gateway a numbered ARP request per tick and records who
    replies.
    """

    def __init__(self, loop: Loop, config: ClusterConfig, switch: str, vip: str) -> None:
        self._vip = vip
        self._sent_ns: dict[int, int] = {}
        super().__init__(loop, config, switch, "lan", _FILTER)
        ports = [port_of(config, name, "lan") for name in self.gateways]
        call_in(switch, lambda: _drop_answers(ports))

    def reset(self) -> None:
        """Forget the ARP requests and answers that were recorded so far."""
        super().reset()
        self._sent_ns.clear()

    def frames(self, seq: int, now: int) -> list[bytes]:
        """Return one ARP request with this sequence number for each gateway."""
        self._sent_ns[seq] = now
        return [build_request(self._vip, seq)] * len(self.gateways)

    def on_frame(self, frame: bytes, number: int, stamp_ns: int) -> None:
        """Record that gateway `number` replied, if the frame answers a request of this checker."""
        seq = parse_answer(frame, self._vip)
        # Ignore replies to requests from before the last report.
        if seq is not None and seq in self._sent_ns:
            self.note(seq, self._sent_ns[seq], number, stamp_ns)


def _drop_answers(ports: list[str]) -> None:
    """Install nftables rules that drop replies to this checker before they reach the bridge."""
    devices = ", ".join(f'"{port}"' for port in ports)
    with Nftables() as nft:
        nft.text_cmd(
            f"add table {TABLE}\ndelete table {TABLE}\nadd table {TABLE}\n"
            f"add chain {TABLE} answers {{ type filter hook ingress devices = {{ {devices} }} "
            "priority 0; }\n"
            # The answer's target hardware address begins 18 bytes into the ARP packet.
            f"add rule {TABLE} answers ether type arp @nh,144,16 {MARK:#x} drop\n",
            "dropping the replies to the ARP checker",
        )


def main() -> None:
    """Run the ARP checker, answering each line on stdin with its record."""
    parser = argparse.ArgumentParser(prog="probe_answers")
    parser.add_argument("--config", type=Path, required=True)
    parser.add_argument("--switch", required=True)
    parser.add_argument("--vip", required=True)
    arguments = parser.parse_args()
    loop = Loop()
    ArpInjector(loop, load_cluster(arguments.config), arguments.switch, arguments.vip).serve()


class ArpChecker(InjectingChecker):
    """The checker that detects split brain by seeing who answers ARP requests for the LAN's VIP.

    It works with any system of virtual addresses, not only hafw.
    """

    def __init__(self, config_file: Path, vip: str, switch: str = "hafw-sw") -> None:
        super().__init__(
            config_file, ("tests.bench.arp_checker", "--switch", switch, "--vip", vip)
        )


if __name__ == "__main__":
    main()
