"""Test which files of wg-quick are refused, and what hafw makes of the others."""

import base64
import random
import re
from pathlib import Path

import pytest

from hafw.config.services import ServiceConfig
from hafw.features.services.wireguard_check import check_start, check_tunnel
from hafw.features.services.wireguard_setup import plan_changes, read_setup

PRIVATE, FIRST, SECOND, SHARED = (base64.b64encode(bytes([n]) * 32).decode() for n in range(1, 5))
SLASHED = base64.b64encode(b"\xfc" * 32).decode()
MAIN, KEY, PEERS, SCRIPT = (f"/etc/wireguard/wg0.{end}" for end in ("conf", "key", "peers", "up"))
INTERFACE = f"[Interface]\nPrivateKey = {PRIVATE}\nAddress = 10.8.0.1/24\n"
PEER = f"[Peer]\nPublicKey = {FIRST}\nAllowedIPs = 10.8.0.2, fd08::2\n"
OTHERS = {
    KEY: f"{SHARED}\r\n",
    PEERS: f"[Peer]\nPublicKey = {SECOND}\nEndpoint = branch.example:1\nAllowedIPs = 10.9.0.1\n",
    SCRIPT: "#!/bin/sh\n# This needs no iptables.\nip route add 10.7.0.0/16 dev $1\n",
}
HARMFUL = {
    "SaveConfig = true": "overwrite",
    "DNS = 10.8.0.2": "BACKUP",
    "FwMark = 0x1000000": "uplink",
    "PostUp = iptables -t nat -A POSTROUTING -o wan0 -j MASQUERADE": "masquerade: ",
    "postup=true;/usr/sbin/ip6tables-legacy -A FORWARD -i %i -j ACCEPT\r": "`rules`",
    "PreUp = sudo iptables -t nat -A PREROUTING -j DNAT --to 10.8.0.2": "nat.dnat",
    "PostUp = iptables -A FORWARD -p tcp --syn -j TCPMSS --clamp-mss-to-pmtu": "clamp_mss",
    "PostUp = sh -c 'nft add rule ip nat out oif wan0 masquerade'": "masquerade: ",
    "PostDown = iptables -t nat -D POSTROUTING -o wan0 -j MASQUERADE": "deletes firewall rules",
    "PostDown = nft -f /etc/nftables.conf": "firewall",
    "PostUp = systemctl restart nftables": "firewall",
    "PostUp = ufw route allow in on %i": "firewall",
    "PostDown = sysctl -w net.ipv4.ip_forward=0": "sysctl",
    "PostDown = sysctl -q net.ipv4.conf.%i.rp_filter=2 net.ipv6.conf.all.forwarding=0": "sysctl",
    "PostUp = echo 1 >/proc/sys/net/ipv4/conf/all/proxy_arp": "sysctl",
    "PostDown = echo 0 | tee /proc/sys/net/ipv4/ip_forward": "sysctl",
    "PostUp = sysctl --system": "sysctl",
    "PostUp = resolvectl dns %i 10.8.0.2": "DNS",
    "PreDown = wg-quick save %i": "overwrite",
    "PostUp = ip -4 route replace default dev %i": "default route",
    "PostUp = ip addr add 192.0.2.9/24 dev lan0": "VIP",
    "PostUp = ip -6 neigh add proxy 2001:db8::9 dev wan0": "BACKUP",
    "PostUp = ip rule add from 192.0.2.0/24 table 7 pref 7": "append",
    f"PostUp = wg set %i peer {FIRST} endpoint branch.example:1": "Endpoint",
    "PostUp = wg set %i private-key /etc/wireguard/%i.old": "reads /etc/wireguard/wg0.old",
    "PostUp = wg set %i private-key <(cat /root/key)": "reads /root/key",
    f"PostUp = wg set %i private-key {SLASHED}": "reads a file;",
    "PostUp = cd /etc/wireguard; wg addconf %i wg0.peers": "absolute path",
    "PostUp = /usr/local/bin/vpn-up %i": "reads /usr/local/bin/vpn-up",
    "PostUp = for f in /etc/wireguard/*.peers; do wg addconf %i $f; done": "in /etc/wireguard/;",
}
HARMLESS = [
    "SaveConfig = false",
    "FwMark = 0xca6c",
    "PreDown =",
    "# PostUp = iptables -A FORWARD -j ACCEPT",
    "PostUp = sysctl -w net.ipv4.ip_forward=1 net.ipv4.conf.%i.rp_filter=2",
    "PreUp = echo 1 > /proc/sys/net/ipv4/ip_forward",
    "PostUp = /sbin/ip addr add dev %i 10.6.0.1/32 peer 10.6.0.2/32",
    "PostUp = ip route add default dev %i table 7",
    "PostUp = ip rule add iif lan0 table 7\nPostDown = ip rule del iif lan0 table 7",
    "PostUp = date >>/root/tunnel.log 2>&1",
    f"PostUp = wg set %i private-key {KEY}; wg addconf %i {PEERS} || true",
    f'PostUp = wg set %i peer {FIRST} preshared-key "{KEY}"',
    f"PostUp = {SCRIPT} %i",
]


def service_with(main, others=None):
    contents = {path: text.encode() for path, text in {MAIN: main, **(others or {})}.items()}
    return ServiceConfig(unit="wg-quick@wg0", files=list(contents)), contents


def test_a_harmful_setting_is_refused_with_its_line():
    for line, words in HARMFUL.items():
        with pytest.raises(ValueError, match=f"^{MAIN}: line 4: .*{re.escape(words)}"):
            check_tunnel(*service_with(f"{INTERFACE}{line}\n{PEER}", OTHERS))


def test_a_harmless_setting_is_accepted():
    for line in HARMLESS:
        text = f"{INTERFACE}{line}\n{PEER}"
        check_tunnel(*service_with(text, OTHERS))
        check_tunnel(*service_with(text.replace("\n", "\r\n"), OTHERS))


def test_a_file_that_an_earlier_release_has_accepted_still_starts():
    for line in HARMFUL.keys() - {"SaveConfig = true"}:
        service, contents = service_with(f"{INTERFACE}{line}\n{PEER}")
        check_start(MAIN, contents)
        assert list(read_setup(service, contents).peers) == [FIRST]


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("", "no PrivateKey"),
        (f"\ufeff{INTERFACE}", "byte order mark"),
        (INTERFACE.replace("=\n", "\n"), "line 2 has an invalid PrivateKey$"),
        (f"{INTERFACE}{PRIVATE}", "line 4 is not a setting of its section$"),
        (f"{INTERFACE}{PEER}PublicKey = {SECOND}", "line 7"),
        (f"{INTERFACE}{PEER}[Peer]\nPublicKey = {FIRST}", "same key"),
        (INTERFACE + PEER + PEER.replace(FIRST, SECOND), "share AllowedIPs"),
        (f"{INTERFACE}{PEER}AllowedIPs = ::/0", "line 4 would take .* default route"),
    ],
    ids=["empty", "bom", "short-key", "bare-key", "no-header", "same-key", "same-net", "default"],
)
def test_an_invalid_file_is_refused(text, words):
    with pytest.raises(ValueError, match=words):
        check_tunnel(*service_with(text))


def test_the_files_that_hooks_use_are_checked_too():
    main = f"{INTERFACE}PostUp = {SCRIPT}\nPostUp = wg set %i private-key {KEY}\n{PEER}"
    others = {**OTHERS, SCRIPT: f"#!/bin/sh\nwg addconf $1 {PEERS}\n"}
    check_tunnel(*service_with(main, others))
    for path, text, words in (
        (
            SCRIPT,
            "PATH=/usr/local/bin:/bin\nIPT=/sbin/iptables",
            f"{SCRIPT}: line 2 changes the firewall",
        ),
        (KEY, SHARED[1:], f"{KEY}: line 1"),
        (PEERS, "[Interface]\nMTU = 1300", f"{PEERS}: line 2: MTU"),
        (PEERS, PEER, f"line 1 of {PEERS} have the same key"),
    ):
        with pytest.raises(ValueError, match=words):
            check_tunnel(*service_with(main, {**others, path: text}))
    with pytest.raises(ValueError, match="line 4: PostUp may load peers"):
        check_tunnel(*service_with(main, others), can_restart=False)


def test_a_loop_may_read_a_listed_directory():
    hook = "PostUp = for f in /etc/wireguard/*.peers; do wg addconf %i $f; done\n"
    _, contents = service_with(INTERFACE + hook, OTHERS)
    service = ServiceConfig(unit="wg-quick@wg0", files=["/etc/wireguard/"])
    check_tunnel(service, contents)
    setup = read_setup(service, contents)
    assert setup.names == {SECOND: ("branch.example:1", f"line 1 of {PEERS}")}
    del contents[PEERS]
    assert read_setup(service, contents).start_digest != setup.start_digest


@pytest.mark.parametrize(
    ("hook", "restarts"),
    [
        (f"wg addconf %i {PEERS}", False),
        (f"ip link set %i up && wg addconf %i {PEERS} 2>/dev/null || true", False),
        (f"test -e /run/ready && wg addconf %i {PEERS}", True),
        (f"wg addconf %i {PEERS}; /usr/bin/add-routes", True),
        (f"wg addconf wg1 {PEERS}", True),
        ("true", True),
    ],
)
def test_another_file_restarts_the_tunnel_unless_hafw_can_load_it(hook, restarts):
    main = f"{INTERFACE}PostUp = {hook}\n"
    before = read_setup(*service_with(main, {PEERS: OTHERS[PEERS]}))
    after = read_setup(*service_with(main, {PEERS: ""}))
    assert (before.start_digest != after.start_digest) == restarts


def test_the_digest_of_a_start_is_that_of_0_10_0():
    setup = read_setup(*service_with(INTERFACE + PEER))
    assert setup.start_digest == "24d60f886ac44af3ac2d82f7af09d508341337acbb9dbef2cae8f7fc3e4d0b88"


def test_the_unit_reads_the_startup_file():
    service, _ = service_with(INTERFACE)
    (setting,) = service.preset.service_settings
    assert Path(re.fullmatch('Environment="BASH_ENV=(.*)"', setting)[1]).is_file()


def test_damaged_files_are_accepted_or_refused_without_their_secrets():
    rng = random.Random(83)
    lines = [*HARMFUL, *HARMLESS * 4]
    pieces = [*"\n\r\0\t #=;|&$`'\"()<>[]*/%,:.\ufeff\u0661", "", "wg set ", " peer ", PRIVATE]
    outcomes = set()
    for _ in range(300):
        texts = {MAIN: f"{INTERFACE}{rng.choice(lines)}\n{PEER}", **OTHERS}
        for _ in range(rng.randrange(1, 4)):
            path = rng.choice([MAIN, *texts])
            at = rng.randrange(len(texts[path]))
            texts[path] = texts[path][:at] + rng.choice(pieces) + texts[path][at + 1 :]
        service, contents = service_with(texts.pop(MAIN), texts)
        try:
            check_tunnel(service, contents)
            refusal = ""
        except ValueError as error:
            refusal = str(error)
        outcomes.add(bool(refusal))
        if refusal:
            assert "/etc/wireguard/wg0." in refusal
            assert not any(key[4:20] in refusal for key in (PRIVATE, SHARED, SLASHED))
        else:
            setup = read_setup(service, contents)
            assert not any(vars(plan_changes(setup.loaded(), setup, setup.peers)).values())
    assert outcomes == {True, False}


def test_one_refusal_names_every_harmful_setting():
    text = INTERFACE + "DNS = 10.8.0.2\nPostUp = ufw enable\nPostDown = ufw disable\n"
    with pytest.raises(ValueError, match=r"(?s)line 4: .*line 5: .*line 6: "):
        check_tunnel(ServiceConfig(unit="wg-quick@wg0", files=[MAIN]), {MAIN: text.encode()})
