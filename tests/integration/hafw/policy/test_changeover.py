"""Test on one gateway how a policy change affects established connections and classifiers."""

import socket
import time

import pytest

from hafw.base.errors import RefusedError
from hafw.base.paths import NodePaths
from hafw.classifier.protocol import ClassifierSpec
from hafw.classifier.startup import check_startup
from hafw.config.load import load_cluster
from hafw.kernel.netns import entered
from hafw.kernel.nft.nat_anchor import create_nat_anchor
from hafw.ledger.decisions import content_hash
from hafw.policy.loader import install
from tests.support.network import ip
from tests.support.policy_namespaces import SERVER, VIP_WAN
from tests.support.policy_packets import ZONES, load

pytestmark = [pytest.mark.integration, pytest.mark.gate("policy"), pytest.mark.early]
NAT = "nat: {masquerade: [{from: lan, to: wan}]}\n"
PLAIN = "rules: [{from: lan, to: wan, action: accept}]\n"
SYNPROXY = "rules: [{from: lan, to: wan, services: http, action: accept, synproxy: true}]\n"
HELPER = "rules: [{from: lan, to: wan, services: http, action: accept, helper: ftp}]\n"


def connections(site):
    """Open several connections in each family, and return their socket pairs.

    One is not enough, because a random timestamp offset leaves every second connection unaffected.
    """
    pairs = []
    for family in (4, 6):
        listener = site.listen(site.server, family, 80, SERVER[family])
        for _ in range(8):
            client = site.connect(site.client, family, SERVER[family], 80)
            pairs.append((client, site.accept(listener)[0]))
    return pairs


def exchange(pairs):
    for client, server in pairs:
        for sender, receiver in ((client, server), (server, client)):
            sender.sendall(b"x")
            assert receiver.recv(1) == b"x"


@pytest.fixture(scope="module", autouse=True)
def route_back(site):
    ip(site.server, f"route add default via {VIP_WAN[4]}")
    ip(site.server, f"-6 route add default via {VIP_WAN[6]}")


@pytest.mark.system
@pytest.mark.parametrize(
    "before", [SYNPROXY, SYNPROXY + NAT, PLAIN + NAT, HELPER + NAT],
    ids=["synproxy", "synproxy and NAT", "NAT", "helper"],
)  # fmt: skip
def test_connections_outlive_the_last_rule_of_their_kind(site, before):
    site.nft("flush ruleset")
    NodePaths("gw1").synproxy_used.unlink(missing_ok=True)  # As after a boot.
    with entered(site.gateway):
        anchor = create_nat_anchor()
    pairs = []
    with anchor:
        try:
            load(site, before)
            pairs = connections(site)
            exchange(pairs)
            load(site, PLAIN)
            exchange(pairs)
            assert ("synproxy" in site.nft("list ruleset")) == ("synproxy" in before)
        finally:
            for pair in pairs:
                for end in pair:  # A reset frees the port at once.
                    end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
            site.close_sockets()


NOTRACK = "notrack: [{from: lan, to: wan, services: http}]\n"
CLASSIFIED = """
classifiers: {mine: {file: mine.py}}
rules: [{from: lan, to: wan, action: accept, ask: mine}]
"""
WORKS = "from hafw.classifier.api import Accept\ndef classify(packet): return Accept()\n"


def work(site, text, *, check=False):
    """Do in this process what the policy worker does for a check or a load."""
    file = site.run_root / "policy.yaml"
    file.write_text(ZONES + text)
    return work_on(site, file, check=check)


def work_on(site, file, *, check=False):
    given = load_cluster(site.cluster), NodePaths("gw1"), file
    with entered(site.gateway):
        if check:
            return install.check_policy(*given, site.run_root / "staged")
        return install.load_staged(*given, None, lambda: True)


@pytest.mark.parametrize("check", [True, False], ids=["check", "load"])
def test_a_change_of_notrack_is_warned_of(site, check):
    work(site, PLAIN + NAT)
    (added,) = work(site, PLAIN + NAT + NOTRACK, check=check).warnings
    assert "notrack is new or changed (notrack.0)" in added
    work(site, PLAIN + NAT + NOTRACK)
    assert work(site, PLAIN + NOTRACK, check=check).warnings == ()
    (removed,) = work(site, PLAIN, check=check).warnings
    assert "notrack is removed or changed (notrack.0 " in removed


def test_a_check_names_the_loaded_policy_only_if_the_new_one_accepts_all_its_flows(site):
    def rules(*actions):
        listed = (f"{{from: lan, to: wan, tcp: {port}, action: {does}}}" for port, does in actions)
        return f"rules: [{', '.join(listed)}]\n"

    work(site, rules((80, "accept")))
    loaded = content_hash(NodePaths("gw1").loaded_pack.read_bytes())
    assert work(site, rules((80, "accept"), (22, "accept")), check=True).widens == loaded
    assert not work(site, rules((22, "accept")), check=True).widens
    assert not work(site, rules((80, "drop"), (80, "accept")), check=True).widens
    assert not work(site, rules((80, "accept")) + NAT, check=True).widens


@pytest.mark.parametrize("check", [True, False], ids=["check", "load"])
def test_a_classifier_that_cannot_start_is_refused(site, check):
    code = site.run_root / "mine.py"
    code.write_text(WORKS)
    work(site, CLASSIFIED)
    before = site.digest()
    code.write_text("import my_lists\n" + WORKS)
    with pytest.raises(RefusedError, match=r"mine\.py:1: ModuleNotFoundError"):
        work(site, CLASSIFIED + NAT, check=check)
    assert site.digest() == before


def test_a_classifier_blocks_neither_a_boot_nor_a_revision_nor_other_changes(site):
    site.nft("flush ruleset")
    (site.run_root / "mine.py").write_text("import my_lists\n" + WORKS)
    assert work(site, CLASSIFIED).ok
    assert work(site, CLASSIFIED + NAT, check=True).ok
    revision = site.run_root / "revision"
    revision.write_bytes(NodePaths("gw1").loaded_pack.read_bytes())
    work(site, PLAIN)
    assert work_on(site, revision).ok


@pytest.mark.parametrize(
    ("code", "cause", "timeout_s"),
    [
        ("raise SystemExit(3)", "mine.py:1: SystemExit: 3", 30),
        ("import os; os._exit(0)", "its process ended", 30),
        ("import time; time.sleep(999)", "not ready within 0.5 s", 0.5),
        ("import sys; sys.large = b'x' * (1 << 29); raise SystemExit(4)", "SystemExit: 4", 120),
    ],
    ids=["exits", "dies", "hangs", "is slow to end"],
)
@pytest.mark.filterwarnings("error::ResourceWarning")  # The worker must have been reaped.
def test_code_that_exits_or_hangs_at_its_start_is_refused(code, cause, timeout_s):
    order = ClassifierSpec("mine", 32768, "mine.py", code, "classify", "drop", 100, 8, {})
    with pytest.raises(RefusedError, match=cause):
        check_startup([order], timeout_s)


@pytest.mark.parametrize(
    ("zone", "condition", "is_reported"),
    [
        ("CET-1CEST,M3.5.0,M10.5.0/3", 'meta hour "08:00"-"17:00"', True),
        ("CET-1CEST,M3.5.0,M10.5.0/3", "limit rate 5/hour", False),
        ("JST-9", 'meta hour "10:00"-"17:00"', False),
    ],
)
def test_hours_in_a_zone_with_daylight_saving_are_reported(site, zone, condition, is_reported):
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TZ", zone)
            time.tzset()
            result = work(site, f"rules: [{{nft: '{condition}', action: accept}}]", check=True)
    finally:
        time.tzset()
    assert any("daylight saving" in warning for warning in result.warnings) == is_reported
