"""Test how the frames that announce VIPs are ordered and split into batches."""

from ipaddress import IPv4Address, IPv6Address

from cluster.lease.group import BATCH_FRAMES, AnnounceQueue
from hafw.config.attraction.virtual_mac import announcement_frames, report_frames

MAC = "00:00:5e:00:01:2a"


def crowded(ports):
    """Return announcement frames for `ports` interfaces, each with 50 IPv4 and 50 IPv6 VIPs."""
    four = [IPv4Address(f"192.0.2.{n}") for n in range(1, 51)]
    six = [IPv6Address(f"2001:db8::{n:x}") for n in range(1, 51)]
    port = announcement_frames(MAC, (*four, *six))
    return {f"hv1-s{n}": port for n in range(ports)}


def drain(queue):
    batches = []
    while queue.pending:
        batches.append(queue.take())
    return batches


def test_fifteen_hundred_vips_go_in_batches_and_every_port_speaks_first():
    frames = crowded(15)
    queue = AnnounceQueue(frames)
    assert not queue.pending
    queue.start()
    batches = drain(queue)
    assert max(map(len, batches)) == BATCH_FRAMES
    sent = [item for batch in batches for item in batch]
    assert sorted(sent) == sorted((port, frame) for port, of in frames.items() for frame in of)
    assert {port for port, _ in batches[0]} == set(frames)
    assert queue.take() == []


def test_what_is_asked_for_meanwhile_follows_once():
    frames = crowded(1)
    queue = AnnounceQueue(frames)
    queue.start()
    queue.take()
    for _ in range(5):
        queue.start()
    assert sum(map(len, drain(queue))) == 2 * len(frames["hv1-s0"]) - BATCH_FRAMES


def test_a_report_of_many_groups_fits_into_the_smallest_mtu():
    source = IPv6Address("fe80::200:5eff:fe00:12a")
    frames = report_frames(MAC, source, [IPv6Address(0xFD << 120 | n) for n in range(257)])
    assert max(len(frame) for frame in frames) <= 1280 + 14
    newer = [frame for frame in frames if frame[62] == 143]
    groups = [frame[70 + 20 * n :][:20] for frame in newer for n in range(frame[69])]
    assert len(set(groups)) == 257
    assert len(frames) == len(newer) + 257
