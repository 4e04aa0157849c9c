"""A small inspection engine for tests without Suricata: `inspection_engine.py SOCKET QUEUE...`.

It blocks a flow once `SIGNATURE` appears in one direction's data, and logs drops as Suricata does.
It also drops everything for `BLOCKED_PORT`.
"""

import json
import select
import socket
import struct
import sys
from contextlib import suppress

from netfilterqueue import NetfilterQueue

SIGNATURE = b"the-whole-attack"
BLOCKED_PORT = 7011


def drop_record(source, target, source_port, target_port, **drop):
    """Return a line of Suricata's EVE log for a dropped TCP packet."""
    record = {
        "event_type": "drop", "src_ip": source, "src_port": source_port, "dest_ip": target,
        "dest_port": target_port, "proto": "TCP", "pkt_src": "wire/pcap",
        "drop": {"syn": False, "reason": "rules"} | drop,
    }  # fmt: skip
    return json.dumps(record).encode() + b"\n"


def parse(packet):
    """Return the addresses and ports of a packet, and its TCP sequence number and data."""
    is_ipv4 = packet[0] >> 4 == 4
    family, at, size = (socket.AF_INET, 12, 4) if is_ipv4 else (socket.AF_INET6, 8, 16)
    addresses = [socket.inet_ntop(family, packet[n : n + size]) for n in (at, at + size)]
    rest = packet[at + 2 * size :]
    is_tcp = packet[9 if is_ipv4 else 6] == socket.IPPROTO_TCP
    *ports, sequence = struct.unpack_from("!HHI", rest)
    return (*addresses, *ports), sequence, rest[rest[12] >> 2 :] if is_tcp else b""


def main(log, *numbers):
    tails, blocked = {}, set()

    def judge(packet):
        flow, sequence, data = parse(packet.get_payload())
        if data:  # Tails are found by position, so that a retransmission cannot displace one.
            end = (sequence + len(data)) % 2**32
            data = tails.get((flow, sequence), b"") + data
            tails[flow, end] = data[-len(SIGNATURE) :]
        if SIGNATURE in data:
            blocked.add(flow)
            with suppress(OSError), socket.socket(socket.AF_UNIX) as reader:
                reader.connect(log)
                reader.sendall(drop_record(*flow))
        if flow in blocked or flow[3] == BLOCKED_PORT:
            packet.drop()
        else:
            packet.accept()

    queues = {}
    for number in numbers:
        queue = NetfilterQueue()
        queue.bind(int(number), judge)
        queues[queue.get_fd()] = queue
    while True:
        for ready in select.select(queues, [], [])[0]:
            queues[ready].run(block=False)


if __name__ == "__main__":
    main(*sys.argv[1:])
