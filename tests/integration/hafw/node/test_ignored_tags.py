"""Test a gateway that boots with YAML tags which an earlier release has accepted."""

import pytest

from tests.support.commands import HAFWCTL
from tests.support.local_revisions import store_locally
from tests.support.own_lab import FOLDER, own_lab
from tests.support.site import Site
from tests.support.waiting import wait_20s as wait_for

pytestmark = [
    pytest.mark.integration,
    pytest.mark.usefixtures("lab_alone"),
    pytest.mark.gate("setup"),
    pytest.mark.early,
]
CODES = {"policy_tag_ignored", "cluster_tag_ignored"}


def reported(lab):
    status = Site(lab).execute("gw2", HAFWCTL, "status", "--json")[1]
    return {code for code in CODES if code in status}


def test_installed_files_load_with_a_problem_until_they_are_corrected(tmp_path, monkeypatch):
    marked = (FOLDER / "policy.yaml").read_text().replace("to: any", "to: ! wan")
    with own_lab(tmp_path, "lease: {heartbeat_ms: 100, lease_ms: 1000}", marked) as lab:
        cluster = lab.config_file.read_text()
        policy = lab.config_file.with_name("policy.yaml")
        # Unlike a node, the lab's own code would refuse the marked cluster.yaml.
        monkeypatch.setattr(type(lab), "config", lab.config)
        lab.power_off("gw2")
        lab.config_file.write_text(cluster.replace("order:", "order: !"))
        store_locally(lab.paths("gw2"), lab.config_file, is_live=False)
        lab.start("gw2")
        wait_for("both problems", lambda: reported(lab) == CODES)
        assert Site(lab).execute("client", "ping", "-c1", "-w5", "198.51.100.10")[0] == 0
        for words in (f"config apply {policy}", f"config apply --local {policy}", "config apply"):
            code, output = Site(lab).execute("gw2", HAFWCTL, *words.split())
            assert code != 0
            assert "except_to" in output

        lab.config_file.write_text(cluster)
        policy.write_text(marked.replace("to: ! wan", "except_to: wan"))
        lab.wait_ready(60)
        code, output = Site(lab).execute("gw2", HAFWCTL, "config", "apply", "--yes")
        assert code == 0, output
        wait_for("no problem", lambda: not reported(lab))
        assert Site(lab).execute("client", "ping", "-c1", "-w1", "198.51.100.10")[0] == 1
        assert (
            Site(lab).execute("gw1", HAFWCTL, "trace", "ping", "192.0.2.10", "198.51.100.10")[0]
            == 1
        )
