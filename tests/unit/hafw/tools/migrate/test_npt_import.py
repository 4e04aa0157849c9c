"""Test which SNPT and DNPT rules the import converts, and what it reports."""

import pytest

from hafw.base.errors import ConfigError
from hafw.config.document import parse_document
from hafw.config.load import load_cluster
from hafw.tools.migrate.firewall.importer import import_policy
from tests.support.policy_namespaces import LAB

CLUSTER = load_cluster(LAB / "cluster.yaml")
INSIDE, OUTSIDE = "fd01::/48", "2001:db8:9::/48"
SNPT = f"-A POSTROUTING -o wan0 -s {INSIDE} -j SNPT --src-pfx {INSIDE} --dst-pfx {OUTSIDE}\n"
DNPT = f"-A PREROUTING -i wan0 -d {OUTSIDE} -j DNPT --src-pfx {OUTSIDE} --dst-pfx {INSIDE}\n"
BOTH = SNPT + DNPT
ENTRY = {"on": "wan", "inside": INSIDE, "outside": OUTSIDE, "checksum_neutral": True}


@pytest.fixture
def convert(tmp_path):
    """Return a function that gives the entries, and the rules that are reported as more open."""

    def converted(mangle, raw="", filters="", **options):
        file = tmp_path / "rules.v6"
        file.write_text(
            f"*filter\n:INPUT ACCEPT\n:FORWARD ACCEPT\n:OUTPUT ACCEPT\n{filters}COMMIT\n"
            f"*raw\n{raw}COMMIT\n*mangle\n{mangle}COMMIT\n"
        )
        result = import_policy([file], CLUSTER, devices={}, addresses={}, **options)
        assert not {"npt", "notrack"} & set(result.files.get("policy.nft", "").split())
        nat = parse_document("p", result.files["policy.yaml"]).value.get("nat", {})
        opened = [note.origin.text for note in result.notes if note.outcome == "more open"]
        return nat.get("nptv6"), opened

    return converted


@pytest.mark.parametrize("only_nft", [False, True])
@pytest.mark.parametrize(
    "rules",
    [
        BOTH,
        BOTH.replace("-i wan0", ""),
        "-N out\n-A POSTROUTING -o wan0 -j out\n" + BOTH.replace("POSTROUTING -o wan0", "out"),
    ],
    ids=["plain", "any interface", "own chain"],
)
def test_a_pair_becomes_an_entry(convert, rules, only_nft):
    assert convert(rules, only_nft=only_nft) == ([ENTRY], [])


def test_the_shorter_prefix_is_extended(convert):
    longer = {"inside": "fd01::/56", "outside": "2001:db8:9::/56"}
    assert convert(BOTH.replace(OUTSIDE, longer["outside"])) == ([ENTRY | longer], [])


@pytest.mark.parametrize(
    "rules",
    [
        SNPT,
        BOTH.replace("-i wan0", "-i lan0"),
        BOTH.replace("-i wan0", "-p tcp"),
        BOTH.replace("-i wan0", "-m mark --mark 1"),
        BOTH.replace("-i wan0", "-m state --state NEW"),
        BOTH.replace(f"-s {INSIDE}", "-s fd01::/64"),
        BOTH.replace("/48", "/80"),
        BOTH.replace(OUTSIDE, "2001:db8:2::/48"),
        "-A PREROUTING -p udp -j ACCEPT\n" + BOTH,
    ],
    ids=["alone", "apart", "tcp", "mark", "state", "subnet", "long", "own address", "bypassed"],
)
def test_other_rules_are_reported(convert, rules):
    assert convert(rules) == (None, [line for line in rules.splitlines() if "NPT" in line])


def test_a_malformed_prefix_is_refused(convert):
    with pytest.raises(ConfigError, match="cannot parse this rule"):
        convert(BOTH.replace(f"--dst-pfx {INSIDE}", "--dst-pfx 10.0.0.0/8"))


def test_rules_that_depend_on_the_stateless_translation_are_reported(convert):
    drop = "-A PREROUTING -d fd01::5 -j DROP"
    assert convert(f"{BOTH}{drop}\n") == ([ENTRY], [drop])
    notrack = f"-A PREROUTING -d {OUTSIDE} -j CT --notrack"
    assert convert(BOTH, f"{notrack}\n") == ([ENTRY], [])
    by_state = "-A FORWARD -p tcp -m state --state UNTRACKED -j DROP\n"
    assert convert(BOTH, f"{notrack}\n", by_state) == ([ENTRY], [notrack])


@pytest.mark.parametrize(
    ("dnpt", "mapping"),
    [
        (DNPT.replace(INSIDE, "fd02::/48"), f"{OUTSIDE} to fd02::/48"),
        (DNPT.replace(f"pfx {OUTSIDE}", "pfx 2001:db8:8::/48"), f"2001:db8:8::/48 to {INSIDE}"),
        (
            f"-A PREROUTING -j DNPT --src-pfx {INSIDE} --dst-pfx {OUTSIDE}\n",
            f"{INSIDE} to {OUTSIDE}",
        ),
        (DNPT.replace("-i wan0", "-p tcp"), ""),
        ("", ""),
    ],
    ids=["inside", "outside", "swapped", "mirrored", "alone"],
)
def test_prefixes_that_do_not_mirror_each_other_are_named(tmp_path, dnpt, mapping):
    sound = BOTH.replace(INSIDE, "fd07::/48").replace(OUTSIDE, "2001:db8:7::/48")
    file = tmp_path / "rules.v6"
    file.write_text(f"*mangle\n{sound}{SNPT}{dnpt}COMMIT\n")
    policy = import_policy([file], CLUSTER, devices={}, addresses={}).files["policy.yaml"]
    cause = f"SNPT maps {INSIDE} to {OUTSIDE}, but DNPT maps {mapping}"
    assert policy.count(cause) == (2 if mapping else 0)
