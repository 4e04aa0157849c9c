"""Test which gaps and lists of a new policy are reasons to refuse it."""

import pytest

from hafw.base.errors import RefusedError
from hafw.base.paths import NodePaths
from hafw.config.load import load_cluster
from hafw.policy.loader import admission
from hafw.policy.reader import pack
from tests.support.paths import ROOT

CLUSTER = load_cluster(ROOT / "hafw/lab/cluster.yaml")
HEAD = "zones: {lan: [lan], wan: [wan]}\naddresses: {feed: {url: 'https://example.test/a'}}\n"
OUT = "{from: lan, to: wan, action: accept}"
LATE_DROP = "{from: lan, to: wan, tcp: 25, action: drop}"
OTHER = "{from: wan, to: self, tcp: 22, action: accept}"
BY_FEED = "{source: feed, to: any, action: drop}"
FORWARD = "nat: {dnat: [{on: wan, ports: 2222, to: '192.0.2.10:22'}]}\n"
PUBLIC_PORT = "{from: wan, to: [any, self], tcp: 2222, except_source: 203.0.113.7, action: drop}"
IPV4_ONLY = "{from: wan, to: any, except_destination: 192.0.2.0/24, action: accept}"


@pytest.fixture
def admit(tmp_path, monkeypatch):
    """Return a function that tries the rules `new` on a gateway that runs the rules `old`."""

    def write(name, rules, more=""):
        file = tmp_path / name
        file.write_text(f"{HEAD}{more}rules: [{', '.join(rules)}]\n")
        return file

    def run(old, new, more=""):
        running = b"" if old is None else pack(write("old.yaml", old))
        monkeypatch.setattr(admission, "running_policy", lambda _: running)
        admission.admit_file(NodePaths("admission"), CLUSTER, write("new.yaml", new, more))

    return run


@pytest.mark.parametrize(
    ("old", "new", "more", "remedy"),
    [
        ([OUT], [OUT, LATE_DROP], "", r"move rules.1 before it \(rules.1 is on line 3\)"),
        (None, [OUT, LATE_DROP], "", "move rules.1"),
        ([LATE_DROP, OUT], [OUT, LATE_DROP], "", "move rules.1"),
        ([PUBLIC_PORT], [PUBLIC_PORT], FORWARD, r"destination: \[192.0.2.10\], tcp: \[22\]"),
        ([], [IPV4_ONLY], "", "2001:db8:1::/64"),
        ([OUT], [BY_FEED, OUT], "", "apply the list first"),
    ],
)
def test_a_new_gap_is_refused_with_what_to_write(admit, old, new, more, remedy):
    with pytest.raises(RefusedError, match=remedy):
        admit(old, new, more)


@pytest.mark.parametrize("stored", [[OUT, LATE_DROP], [IPV4_ONLY], [BY_FEED]])
def test_a_gap_of_the_policy_in_force_stops_no_other_change(admit, stored):
    with pytest.raises(RefusedError):
        admit([], [OTHER, *stored])
    admit(stored, [OTHER, *stored])
