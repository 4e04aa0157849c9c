"""Test each row of docs/reference/iptables.md with a matching and a non-matching packet.

A row's nft syntax is tested in a policy, and its iptables example through an import.
"""

import os
import re
import select
import socket
import struct
import time
from contextlib import contextmanager, nullcontext
from itertools import count, product
from pathlib import Path

import pytest

from hafw.config.load import load_cluster
from hafw.kernel.netlink import NETLINK_NETFILTER, NFTABLES, attribute, message
from hafw.kernel.netns import entered
from hafw.kernel.nft.batch import send_batch
from hafw.policy.compiler.handoff_hints import classifier_queues
from hafw.policy.reader import load_policy
from hafw.tools.migrate.firewall.importer import import_policy
from tests.support.paths import ROOT
from tests.support.policy_namespaces import LAB, _sum, datagram, ip_frame
from tests.support.tap_routers import NO_OFFLOAD, Packet, gateway, load

pytestmark = [pytest.mark.integration, pytest.mark.gate("lab")]
CLUSTER = load_cluster(LAB / "cluster.yaml")
PAGE = (ROOT / "docs/reference/iptables.md").read_text()
OPEN = "zones: {lan: lan, wan: wan}\nrules: [{to: [any, self], action: accept}]\nnft: row.nft\n"
SOURCE_PORTS = count(2000)
TCP6_OFFLOAD = struct.pack("=BxxxxxHH", 1, 14 + 40, 16)
"""The virtio_net_hdr of TCP over IPv6 that `synproxy` needs on some kernels (kernel-facts.md)."""
BESIDE = """table inet beside {
  ct helper tftp { type "tftp" protocol udp; }
  chain label { type filter hook prerouting priority -180; }
  chain flows_label { type filter hook postrouting priority 499; }
  chain before {
    type filter hook prerouting priority -180
    udp dport 69 ct helper set "tftp"
    udp dport 81 meta mark set 5 ct mark set ct mark | 5 ct label set 9
  }
  chain after { type filter hook postrouting priority 500; }
}"""


def rows(title):
    """Return a table of the page as {name: (example, nft syntax, whether it is imported)}."""
    lines = PAGE.partition(f"## {title}\n")[2].partition("\n## ")[0].splitlines()
    cells = [[c.strip() for c in line.split("|")[1:-1]] for line in lines if line.startswith("|")]
    assert {len(row) for row in cells} == {5}
    return {c[0]: (*(f"{c[n]}`".split("`")[1] for n in (1, 3)), c[4] == "yes") for c in cells[2:]}


ROWS = rows("Matches") | rows("Targets")


def of_family(text, family):
    changes = {
        "192.0.2.": "2001:db8:1::", "198.51.100.": "2001:db8:2::", "198.18.0.": "2001:db8:ff::",
        "::254": "::fe", "/24": "/64", "ip ": "ip6 ", "srcip6": "srcip", "vip4": "vip6",
        "ipv4": "ipv6",
    }  # fmt: skip
    for old, new in changes.items() if family == 6 else ():
        text = text.replace(old, new)
    return text


def probe(router, family, source="192.0.2.10", to="198.51.100.10", protocol=17, port=80, **odd):
    """Send a packet from the LAN, and return the packets that result from it."""
    ends = of_family(source, family), of_family(to, family)
    packet = Packet("lan", *ends, protocol, port, next(SOURCE_PORTS))
    if "user" in odd:
        with entered(router.space):
            os.seteuid(odd["user"])
            try:
                own = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
            finally:
                os.seteuid(0)
        with own:
            own.sendto(b"hafw", ("::ffff:" * (family == 4) + ends[1], port))
        return router.arrived()
    if odd.get("answer"):
        router.send(packet._replace(place="wan").back())
    if "tftp" in odd:  # This is the answer to a request for a file, from another port.
        asked = datagram(family, *ends[::-1], packet.source_port, odd["tftp"], b"\0\1a\0octet\0")
        router.send(packet._replace(place="wan"), ip_frame(family, *ends[::-1], 17, asked))
        packet = packet._replace(port=packet.source_port)
    text = odd.get("text") or packet.frame()[34 if family == 4 else 54 :]
    if "size" in odd:
        text = datagram(family, *ends, packet.source_port, port, bytes(odd["size"]))
    protocol, before = odd.get("header", (protocol, odd.get("options", b"")))
    frame = bytearray(ip_frame(family, *ends, protocol, before + text))
    tos, frame[11] = odd.get("tos", 0), odd.get("mac", 1)
    frame[:6] = odd.get("to_mac", frame[:6])
    if family == 6:
        frame[14:16], frame[21] = (0x6000 | tos << 4).to_bytes(2), odd.get("hops", 64)
    else:
        frame[14:16] = 0x45 + len(before) // 4, tos
        frame[21], frame[22], frame[24:26] = odd.get("offset", 0), odd.get("hops", 64), bytes(2)
        frame[24:26] = _sum(frame[14 : 34 + len(before)])
    offload = TCP6_OFFLOAD if family == 6 and odd.get("is_offloaded") else NO_OFFLOAD
    seen = router.send(packet, bytes(frame), offload)
    return [each for each in seen if packet.source_port in each.packet[4:]]


def raw(protocol, layout, touched, other):
    return [
        (n == touched, {"protocol": protocol, "text": struct.pack(layout, n)})
        for n in (touched, other)
    ]


def only(**odd):
    return [(False, {}), (True, odd)]


PADDING = b"\x11\x00\x01\x04" + bytes(4)
ROUTING = b"\x11\x02\x02\x01" + bytes(20)
MATCHES = {
    **dict.fromkeys(("-s, -d", "conntrack", "iprange", "set"), only(source="192.0.2.11")),
    **dict.fromkeys(("connlabel", "connmark", "mark", "multiport", "u32", "udp"), only(port=81)),
    **dict.fromkeys(("-i, -o", "devgroup"), ((True, {}), (False, {"to": "192.0.2.19"}))),
    **dict.fromkeys(
        ("connlimit", "hashlimit", "recent"), (*only(), (False, {"source": "192.0.2.11"}))
    ),
    **dict.fromkeys(("limit", "quota", "statistic"), ((True, {"size": 8}), (False, {"size": 8}))),
    **dict.fromkeys(("-p", "tcpmss", "osf"), only(protocol=6)),
    **dict.fromkeys(("connbytes", "length"), only(size=100)),
    **dict.fromkeys(("dscp", "tos"), only(tos=0xB8)),
    **dict.fromkeys(("hl", "ttl"), only(hops=4)),
    **dict.fromkeys(("ipv6header", "rt"), only(header=(43, ROUTING))),
    "addrtype": only(to="192.0.2.254"),
    "ah": [
        (n == 500, {"protocol": 51, "text": struct.pack("!BBxxI24x", 253, 4, n)})
        for n in (500, 501)
    ],
    "dccp": raw(33, "!xxH16x", 81, 80),
    "dst": only(header=(60, PADDING)),
    "ecn": only(tos=3),
    "esp": raw(50, "!I8x", 500, 501),
    "frag": [(n == 7, {"header": (44, struct.pack("!BxxxI", 17, n))}) for n in (7, 8)],
    "-f": only(offset=9),
    "hbh": only(header=(0, PADDING)),
    "helper": [(n == 69, {"tftp": n}) for n in (69, 70)],
    "icmp": only(protocol=1),
    "icmp6": only(protocol=58),
    "ipcomp": raw(108, "!xxH8x", 81, 80),
    "ipv4options": only(options=b"\x07\x07\x04" + bytes(5)),
    "mac": only(mac=7),
    "mh": raw(135, "!xxB5x", 1, 2),
    "owner": [(True, {"user": 7}), (False, {"user": 8})],
    "pkttype": [(True, {}), (False, {"to_mac": b"\xff" * 6})],
    "realm": only(to="198.18.0.10"),
    "rpfilter": only(source="198.18.0.10"),
    "sctp": raw(132, "!xxH16x", 81, 80),
    "socket": [(n == 3129, {"to": "192.0.2.254", "protocol": 6, "port": n}) for n in (3129, 80)],
    "srh": [(n == 1, {"header": (43, struct.pack("!BBB3xH16x", 17, 2, 4, n))}) for n in (1, 2)],
    "state": only(answer=True),
    "tcp": [(n == 81, {"protocol": 6, "port": n}) for n in (81, 80)],
}
"""For each match: the packets to send in order, each with whether it should match."""
TARGETS = {
    "DROP": lambda seen: not seen,
    "CLASSIFY": "meta priority 1:10",
    "CONNMARK": "ct mark & 0xf000ffff == 0x10000006",
    "DNAT": lambda seen: seen[0].packet.destination.endswith("11"),
    **dict.fromkeys(("DSCP", "TOS"), lambda seen: seen[0].changeable[:4] in ("45b8", "6b80")),
    **dict.fromkeys(("HL", "TTL"), lambda seen: seen[0].changeable[4:6] == "08"),
    **dict.fromkeys(("ACCEPT", "RETURN"), bool),
    "DNPT": lambda seen: seen[0].packet.destination == "2001:db8:ff::10",
    "SNPT": lambda seen: seen[0].packet.source == "2001:db8:ff::10",
    "TRACE": None,
    "HMARK": "meta mark 6-7",
    "MARK": "meta mark 6",
    **dict.fromkeys(
        ("MASQUERADE", "SNAT"), lambda seen: seen[0].packet.source.endswith(("100.254", "2::fe"))
    ),
    "NETMAP": lambda seen: seen[0].packet.source in ("198.18.0.10", "2001:db8:ff::10"),
    "NFLOG": None,
    "NOTRACK": "ct state untracked",
    "REDIRECT": lambda seen: (seen[0].packet.place, seen[0].packet.port) == ("self", 3128),
    "REJECT": lambda seen: bool(seen[0].is_refusal),
    **dict.fromkeys(
        ("SYNPROXY", "TPROXY"),
        lambda seen: (seen[-1].packet.place, seen[-1].text[13]) == ("lan", 0x12),
    ),
    "TCPMSS": lambda seen: seen[0].text[22:24] == (1300).to_bytes(2),
    "TCPOPTSTRIP": lambda seen: seen[0].text[20:24] == b"\1\1\1\1",
    "TEE": lambda seen: {s.packet.place for s in seen} == {"lan", "wan"},
}
"""For each target: how to detect its effect on a SYN, by the result or in a later chain."""
FAMILIES = {
    **dict.fromkeys(("-f", "icmp", "ipv4options", "osf", "realm", "ttl", "TTL"), (4,)),
    **dict.fromkeys(
        (
            "dst",
            "frag",
            "hbh",
            "hl",
            "icmp6",
            "ipv6header",
            "mh",
            "rt",
            "HL",
            "srh",
            "DNPT",
            "SNPT",
        ),
        (6,),
    ),
}
CHAINS = {
    **dict.fromkeys(
        ("-i, -o", "devgroup", "realm", "CLASSIFY", "REJECT", "SYNPROXY"),
        ("filter", "forward", -1),
    ),
    "owner": ("filter", "output", -1),
    "CT": ("raw", "prerouting", -150),
    **dict.fromkeys(("cgroup", "policy"), ("mangle", "postrouting", -150)),
    **dict.fromkeys(("DNAT", "DNPT", "REDIRECT"), ("nat", "prerouting", -100)),
    **dict.fromkeys(("MASQUERADE", "NETMAP", "SNAT", "SNPT"), ("nat", "postrouting", 100)),
    **dict.fromkeys(("frag", "-f", "NOTRACK"), ("raw", "prerouting", -450)),
}


@pytest.fixture(scope="module")
def router():
    with gateway(CLUSTER) as made:
        made.nft.text_cmd(BESIDE, "the test's table")
        made.ip("link set wan0 group 7", "route add 198.18.0.0/24 dev wan0 realm 7")
        for family in (4, 6):
            made.run(
                "ip",
                f"-{family}",
                "-b",
                "-",
                text="rule add fwmark 9 table 9\nroute add local default dev lo table 9\n",
            )
            for at in (("", 3128), (of_family("192.0.2.254", family), 3129)):
                proxy = made.socket(family, socket.SOCK_STREAM)
                proxy.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
                if family == 6:
                    proxy.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
                proxy.bind(at)
                proxy.listen()
        made.listen_to_log()
        yield made


def by_door(name, rule, folder):
    table, hook, priority = CHAINS.get(name, ("mangle", "prerouting", -150))
    listed = "elements = { 192.0.2.11 }" * (name == "set")
    text = f"""table ip row {{
        set hosts {{ type ipv4_addr; flags dynamic; size 65535; {listed} }}
        ct helper files {{ type "tftp" protocol udp; }}
        chain row {{
            type {"nat" if table == "nat" else "filter"} hook {hook} priority {priority}
            {rule}
        }}
    }}\n"""
    (folder / "row.nft").write_text(
        "".join(of_family(text, f) for f in FAMILIES.get(name, (4, 6)))
    )
    (folder / "policy.yaml").write_text(OPEN)


def by_import(name, rule, folder):
    """Import the iptables rule, and return True if all of it is translated."""
    table, hook, _ = CHAINS.get(name, ("mangle", "prerouting", -150))
    texts = {"sets": "create hosts4 hash:ip\nadd hosts4 192.0.2.11\n"}
    texts["sets"] += "create hosts6 hash:ip family inet6\nadd hosts6 2001:db8:1::11\n"
    for family in FAMILIES.get(name, (4, 6)):
        said = of_family(rule, family).replace("hosts", f"hosts{family}")
        whole_filter = "*filter\n:INPUT ACCEPT\n:FORWARD ACCEPT\n:OUTPUT ACCEPT\n"
        head = whole_filter if table == "filter" else f"{whole_filter}COMMIT\n*{table}\n"
        texts[f"rules.v{family}"] = f"{head}-A {hook.upper()} {said}\nCOMMIT\n"
    for file, text in texts.items():
        (folder / file).write_text(text)
    made = import_policy([folder / file for file in texts], CLUSTER, devices={}, addresses={})
    for file, text in made.files.items():
        # iptables does not see fragments after conntrack's reassembly either.
        (folder / file).write_text(text.replace("priority -300", "priority -450"))
    return not any(note.outcome in ("left out", "more open") for note in made.notes)


IN_A_MACHINE = {"cgroup", "policy", "AUDIT", "LOG", "NFQUEUE", "SECMARK"}
"""tests/vm/whole_machine_rows.py has more packets for these."""
TESTED = set(IN_A_MACHINE)
"""Rows that some test sends packets for."""


def both_ways(names):
    TESTED.update(names)
    by_example = (
        pytest.param(n, 0, marks=pytest.mark.long, id=f"{n}-import") for n in names if ROWS[n][2]
    )
    cases = [*(pytest.param(name, 1, id=f"{name}-nft") for name in names), *by_example]
    return pytest.mark.parametrize(("name", "column"), cases)


def put(router, name, column, rule, folder):
    (by_import, by_door)[column](name, rule, folder)
    load(router, CLUSTER, folder / "policy.yaml")
    router.logged()


PORT_81 = ("-p tcp --dport 81 ", "tcp dport 81 ")
LOG = (" -j NFLOG --nflog-group 2", " log group 2")


@both_ways(MATCHES)
def test_a_match_tells_packets_apart(router, name, column, tmp_path):
    put(router, name, column, ROWS[name][column] + LOG[column], tmp_path)
    for family in FAMILIES.get(name, (4, 6)):
        for matches, odd in MATCHES[name]:
            probe(router, family, **odd)
            assert router.logged() == matches, (family, odd)


@both_ways(["time"])
def test_the_hour_counts(router, name, column, tmp_path):
    for hours, matches in (((-1, 1), True), ((1, 2), False), ((2, 1), True)):
        first, last = (
            time.strftime("%H:%M", time.localtime(time.time() + 3600 * h)) for h in hours
        )
        over_midnight = column == 1 and first > last
        ends = iter(sorted((first, last)) if over_midnight else (first, last))
        rule = re.sub(r"\d\d:00", "{}", ROWS[name][column]).format(*ends)
        put(router, name, column, rule + LOG[column], tmp_path)
        for family in (4, 6):
            probe(router, family)
            assert router.logged() == (matches != over_midnight), rule


@both_ways(TARGETS)
def test_a_target_acts_on_its_packets_alone(router, name, column, tmp_path):
    rule = PORT_81[column] + ROWS[name][column]
    if name in ("ACCEPT", "RETURN"):
        rule += ("\n-A PREROUTING -j DROP", "\ndrop")[column]
    put(router, name, column, rule, tmp_path)
    sign = TARGETS[name]
    with watching(router, sign) if isinstance(sign, str) else nullcontext():
        for family in FAMILIES.get(name, (4, 6)):
            for port in (80, 81):
                seen = probe(
                    router, family, protocol=6, port=port, is_offloaded=name == "SYNPROXY"
                )
                assert (sign(seen) if callable(sign) else router.logged()) == (port == 81), seen


@contextmanager
def watching(router, condition):
    """Log outgoing packets that match the condition, for the duration of the block."""
    ported = "meta l4proto { tcp, udp }"
    router.nft.text_cmd(f"add rule inet beside after {ported} {condition} log group 2", "")
    try:
        yield
    finally:
        for chain in ("after", "label", "flows_label"):
            router.nft.text_cmd(f"flush chain inet beside {chain}", "")


def met(router, *packets):
    """Send each packet in both families, and return whether each one was logged."""
    return [[(probe(router, f, **odd), router.logged())[1] for odd in packets] for f in (4, 6)]


def listing(router):
    tables = re.findall(r"table \w+ hafw_nft_\w+", router.nft.text_cmd("list tables", ""))
    return "".join(router.nft.text_cmd(f"list {table}", "") for table in tables)


@both_ways(["cpu"])
def test_the_cpu_counts(router, name, column, tmp_path):
    cpus = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(cpus)})
    try:
        for cpu in (min(cpus), min(cpus) + 1):
            rule = ROWS[name][column].replace("0", str(cpu))
            put(router, name, column, rule + LOG[column], tmp_path)
            assert met(router, {}) == [[cpu == min(cpus)]] * 2
    finally:
        os.sched_setaffinity(0, cpus)


@both_ways(["cgroup", "policy"])
def test_plain_packets_have_no_class_and_no_ipsec(router, name, column, tmp_path):
    rule = ROWS[name][column] + LOG[column]
    plain = rule.replace("7", "0").replace("pol ipsec", "pol none").replace("exists", "missing")
    for words, wanted in ((rule, [False, False]), (plain, [True, name == "policy"])):
        put(router, name, column, ("-p udp ", "meta l4proto udp ")[column] + words, tmp_path)
        assert met(router, {"user": 7}, {}) == [wanted] * 2


@both_ways(["cluster"])
def test_a_hash_takes_some_sources_and_always_the_same(router, name, column, tmp_path):
    put(router, name, column, ROWS[name][column] + LOG[column], tmp_path)
    for found in met(router, *[{"source": f"192.0.2.{n}"} for n in range(10, 26)] * 2):
        assert found[:16] == found[16:]
        assert 0 < sum(found) < len(found)


@both_ways(["comment", "nfacct", "AUDIT", "LOG"])
def test_packets_pass_the_words_and_go_on(router, name, column, tmp_path):
    """A counter after the row's nft expression must have counted exactly the test's packets."""
    target = LOG[0] * (name == "comment" and not column)
    (by_import, by_door)[column](name, PORT_81[column] + ROWS[name][column] + target, tmp_path)
    (file,), words = tmp_path.glob("*.nft"), ROWS[name][1].removeprefix("counter ")
    text = file.read_text()
    if name != "nfacct":
        counted = f"counter {words}" if name == "comment" else f"{words} counter"
        file.write_text(text.replace("counter", "").replace(words, counted))
    load(router, CLUSTER, tmp_path / "policy.yaml")
    assert words in listing(router)
    for family, port, total in ((4, 80, 0), (4, 81, 1), (6, 80, 1), (6, 81, 2)):
        assert probe(router, family, protocol=6, port=port)
        counts = re.findall(r"dport 81 .*packets (\d+)", listing(router))
        assert sum(map(int, counts)) == total


@both_ways(["SET"])
def test_a_source_is_added(router, name, column, tmp_path):
    put(router, name, column, PORT_81[column] + ROWS[name][column], tmp_path)
    for family, port in product((4, 6), (80, 81)):
        probe(router, family, protocol=6, port=port)
        assert (of_family("192.0.2.10", family) in listing(router)) == (port == 81)


@both_ways(["CT"])
def test_a_flow_gets_its_helper(router, name, column, tmp_path):
    put(router, name, column, ROWS[name][column], tmp_path)
    with watching(router, "ct state related"):
        assert met(router, {"tftp": 80}, {"tftp": 81}) == [[False, True]] * 2


def test_an_imported_helper_keeps_its_way_through_chains(router, tmp_path):
    rules = "-p udp --dport 79 -j ACCEPT\n-N own\n-A PREROUTING -p udp --dport 79:81 -j own\n"
    rules += "-A own -p udp --dport 80 -j RETURN\n-A own -p udp -j CT --helper tftp"
    put(router, "CT", 0, rules, tmp_path)
    with watching(router, "ct state related"):
        found = met(router, *({"tftp": port} for port in range(79, 83)))
    assert found == [[False, False, True, False]] * 2


def copy_rule(router, chain, of, key, meta_key):
    """Add the rule `meta KEY set OF KEY` over raw netlink.

    nft itself can write a label only by name, and cannot compare labels.
    """

    def expression(name, *fields):
        said = b"".join(attribute(kind, value.to_bytes(4)) for kind, value in fields)
        return attribute(1, attribute(1, name + b"\0") + attribute(2, said))

    both = expression(of, (1, 1), (2, key)) + expression(b"meta", (2, meta_key), (3, 1))
    rule = attribute(1, b"beside\0") + attribute(2, chain + b"\0") + attribute(4, both)
    with entered(router.space):
        send_batch(message(NFTABLES | 6, 0xC01, b"\1\0\0\0" + rule))


@both_ways(["CONNSECMARK"])
def test_a_flow_gets_its_packet_s_label(router, name, column, tmp_path):
    put(router, name, column, "udp dport 82 " + ROWS[name][column], tmp_path)
    with watching(router, "meta mark != 0"):
        copy_rule(router, b"label", b"meta", 0, 14)  # Its length as its secmark.
        copy_rule(router, b"flows_label", b"ct", 4, 3)  # The flow's secmark as its mark.
        assert met(router, {}, {"port": 82}) == [[False, True]] * 2


def test_what_a_rule_asks_about_is_queued(router, tmp_path):
    (tmp_path / "c.py").write_text("def classify(packet): ...")
    (file := tmp_path / "policy.yaml").write_text(
        "zones: {lan: lan}\nclassifiers: {c: {file: c.py}}\n"
        "rules: [{services: dns, action: accept, ask: c}, {action: accept}]"
    )
    load(router, CLUSTER, file)
    ((number, _),) = classifier_queues(load_policy(file)).values()
    assert_dns_alone_is_queued(router, number)


def assert_dns_alone_is_queued(router, number):
    with entered(router.space):
        queue = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER)
    with queue:
        # nfnetlink_queue.h: bind, and report packets without their content.
        bind = attribute(1, b"\1\0\0\0") + attribute(2, bytes(4) + b"\1")
        queue.send(message(0x302, 1, struct.pack("!xxH", number) + bind))
        for family, port in product((4, 6), (80, 53)):
            passed = probe(router, family, port=port)
            queued = select.select([queue], [], [], 0)[0] and queue.recv(65536)
            assert (bool(queued), bool(passed)) == (port == 53, port == 80)


def test_no_row_is_without_packets():
    assert re.findall(r"(?m)^## (.*)", PAGE) == [
        "Matches",
        "Targets",
        "What some rows need",
        "Without an equivalent",
    ]
    assert set(ROWS) == TESTED
    there = (ROOT / "tests/vm/whole_machine_rows.py").read_text()
    assert set(re.findall(r'@both_ways\("(\w+)"', there)) == IN_A_MACHINE


def test_the_page_knows_what_is_imported(tmp_path):
    examples = {name: row for name, row in ROWS.items() if row[0]}
    rules = {name: row[0] + " -j DROP" * ("-j " not in row[0]) for name, row in examples.items()}
    found = {name: by_import(name, rule, tmp_path) for name, rule in rules.items()}
    assert found == {name: row[2] for name, row in examples.items()}


def test_the_page_has_all_that_iptables_has():
    files = Path("/usr/lib").glob("*/xtables/lib[xi]*.so")
    names = {file.stem.partition("_")[2] for file in files} - {"standard", "NAT"}
    said = {name for cell in re.findall(r"(?m)^\| (.*?) \|", PAGE) for name in cell.split(", ")}
    assert len(names) > 90
    assert not names - said
