"""Test the comparison of the files that a program reads but no revision carries."""

import os
from types import SimpleNamespace

import pytest

from hafw.base.errors import RefusedError
from hafw.config import presets
from hafw.features.services import other_files
from hafw.features.services.checking import own_reviews
from hafw.features.services.file_view import FileView
from hafw.ledger.decisions import PolicyAnswer
from hafw.revisions.service_review import review_services
from hafw.status.differences import find_differences
from hafw.status.evidence import gather_evidence
from hafw.status.peer_report import accept_report
from hafw.status.report import NodeReport, encode_report
from hafw.status.report_rows import report_row
from hafw.status.serving import ServingReading, ServingTracker
from hafw.status.successor import find_obstacles
from tests.support.config_edits import edited
from tests.support.dnsmasq_files import use_directory
from tests.support.node_facts import CONFIG

HOSTS = "127.0.0.1 localhost\n::1 ip6-localhost\n"
MANY = {f"directory/{number}": "cache-size=1" for number in range(50)}


class Pair:
    """Two gateways, whose files are given by their names in one temporary directory."""

    def __init__(self, directory, monkeypatch):
        self.directory = directory
        self.monkeypatch = monkeypatch
        self.key = directory / "sync.key"
        self.key.touch(mode=0o600)
        self.key.write_bytes(os.urandom(32))
        self.configure()

    def configure(self, edits=None, **keys):
        service = {"unit": "dnsmasq", "files": [f"{self.directory}/main_file"]} | keys
        self.config = edited({"services.dns": service} | (edits or {}))

    def answers(self, gw1, gw2, changed=("dns",)):
        answers = {}
        for node, files in {"gw1": gw1, "gw2": gw2}.items():
            self.monkeypatch.setattr(other_files.socket, "gethostname", f"fw-{node}".lower)
            texts = {"main_file": ""} | files
            view = FileView({f"{self.directory}/{name}": texts[name].encode() for name in texts})
            paths = SimpleNamespace(node=node, sync_key=self.key)
            answers[node] = PolicyAnswer(reviews=own_reviews(self.config, paths, view, changed))
        return answers

    def rows(self, gw1, gw2, times=(0, 10)):
        rows = []
        for node, answer in self.answers(gw1, gw2).items():
            tracker = ServingTracker(self.config)
            digests = {"dns": answer.reviews["dns"].digests}
            for now in times:
                reading = ServingReading(None, {}, "UTC", False, [], digests)
                tracker.update(reading, is_backup=False, now=now)
            sent = encode_report(NodeReport(node, "gateway", serving=tracker.serving))
            report = accept_report(self.config, self.config.nodes[node].id, sent)
            rows.append(report_row(node, report, 0))
        return rows

    def named(self, gw1, gw2):
        found = find_differences(self.rows(gw1, gw2))
        text = "".join(difference.condition.fields["what"] for difference in found)
        return text.replace(f"{self.directory}/", "")


@pytest.fixture
def pair(tmp_path, monkeypatch):
    use_directory(monkeypatch, tmp_path)
    return Pair(tmp_path, monkeypatch)


@pytest.mark.parametrize(
    ("gw1", "gw2", "named"),
    [
        ({"directory/printers": "dhcp-host=a"}, {}, "directory/printers"),
        ({"directory/a": "port=53\r\n\n# old"}, {"directory/a": "port=53\n"}, ""),
        ({"directory/README": "# text", "directory/a~": "port=0"}, {}, ""),
        ({"defaults_file": "CACHESIZE=9"}, {}, "defaults_file"),
        ({"main_file": "cache-size=9"}, {}, ""),
        (MANY, MANY, ""),
        (MANY, MANY | {"directory/1": "port=0"}, "directory/1"),
        (MANY, MANY | {"directory/49": "port=0"}, "one of many other files"),
    ],
)
def test_status_names_the_files_that_differ(pair, gw1, gw2, named):
    assert pair.named(gw1, gw2) == named


@pytest.mark.parametrize(
    ("gw1", "gw2", "differs"),
    [
        ("127.0.1.1 one", "127.0.1.1 two", False),
        ("192.0.2.1 gw1.example GW1", "192.0.2.2 gw2", False),
        ("10.0.0.1 fw-gw1", "10.0.0.2 fw-gw2", False),
        ("10.0.0.1 fw-gw1\n10.0.0.2 fw-gw2", "10.0.0.2 fw-gw2\n10.0.0.1 fw-gw1", False),
        ("10.0.0.9 nas # new", "10.0.0.9\tnas\r\n", False),
        ("10.0.0.9 nas", "", True),
        ("10.0.0.9 nas", "10.0.0.8 nas", True),
        ("127.0.0.1 ads.example", "", True),
    ],
)
def test_the_gateways_own_names_in_the_hosts_file_may_differ(pair, gw1, gw2, differs):
    assert bool(pair.named({"hosts_file": HOSTS + gw1}, {"hosts_file": gw2})) == differs


def test_a_lasting_difference_withdraws_the_promise(pair):
    files = {"directory/a": "port=0"}
    assert find_obstacles(CONFIG, gather_evidence(pair.rows(files, {}), ()), "main", "gw2", "gw1")
    assert not find_obstacles(
        CONFIG, gather_evidence(pair.rows(files, {}, times=(0, 5)), ()), "main", "gw2", "gw1"
    )
    assert not find_obstacles(
        CONFIG, gather_evidence(pair.rows(files, files), ()), "main", "gw2", "gw1"
    )


def test_a_listed_or_exempted_file_is_not_compared(pair):
    files = {"directory/a": "port=0"}
    pair.configure(files=[f"{pair.directory}/directory/"])
    assert not pair.named(files, {})
    pair.configure({"may_differ.files": [f"{pair.directory}/dir*"]})
    assert not pair.named(files, {})


def test_a_preset_tells_the_files_of_another_program(pair, monkeypatch):
    preset = presets.Preset(reads=(f"{pair.directory}/main_file",), includes=r"include (\S+)")
    monkeypatch.setitem(presets.PRESETS, "other", preset)
    pair.configure(unit="other")
    main = {"main_file": f"include {pair.directory}/parts/*.conf"}
    assert pair.named(main | {"parts/a.conf": "a", "parts/b": "b"}, main) == "parts/a.conf"


def test_a_digest_cannot_be_guessed_without_the_sync_key(pair):
    def digests():
        return pair.answers({"directory/a": "password"}, {})["gw1"].reviews["dns"].digests

    before = digests()
    assert digests() == before
    pair.key.write_bytes(os.urandom(32))
    assert digests() != before


def test_a_view_notices_a_new_file(tmp_path):
    view = FileView()
    assert (view.files_in(str(tmp_path)), view.read(f"{tmp_path}/a")) == ([], None)
    assert not view.is_outdated()
    (tmp_path / "a").touch()
    assert view.is_outdated()


@pytest.mark.parametrize(
    ("keys", "files", "words"),
    [
        ({}, {"directory/a": "port=0"}, "directory/a, which differs between gw1 and gw2"),
        ({}, {"main_file": "interface=lan0"}, "on gw1, .*line 1"),
        ({"unit": "dnsmasq@lan"}, {}, "write `unit: dnsmasq`"),
    ],
)
def test_only_an_apply_that_changes_the_service_is_refused(pair, keys, files, words):
    pair.configure(**keys)
    with pytest.raises(RefusedError, match=f"(?s){words}.*this gateway only: /etc/edited"):
        review_services(pair.answers(files, {}), ["/etc/edited"], is_rollback=False)
    assert review_services(pair.answers(files, {}), is_rollback=True)
    assert review_services(pair.answers(files, {}, changed=()), is_rollback=False)


def test_an_own_check_turns_an_objection_into_a_warning(pair):
    pair.configure(check="true")
    assert review_services(pair.answers({"main_file": "interface=lan0"}, {}), is_rollback=False)


def test_a_gateway_of_an_earlier_release_is_not_compared(pair):
    answers = pair.answers({"directory/a": "port=0"}, {}) | {"gw2": PolicyAnswer()}
    assert review_services(answers, is_rollback=False) == []
