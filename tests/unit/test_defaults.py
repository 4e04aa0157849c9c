"""Test that every way to get a cluster.yaml gives the schema's defaults."""

import re
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from cluster.gate.source_mac import wanted_source_macs
from hafw.cli.setup_questions import Prompter, SetupFlags, ask_about_surroundings, choose_quorum
from hafw.config.load import read_cluster
from hafw.config.model import ClusterConfig
from hafw.kernel.hypervisor import Hypervisor
from hafw.tools.migrate.keepalived.importer import import_files
from hafw.tools.migrate.keepalived.local_host import LocalHost
from hafw.tools.setup.templates import cluster_text
from tests.support.keepalived_pair import PAIR
from tests.unit.hafw.tools.setup.test_setup_plan import planned

ROOT = Path(__file__).parents[2]
SECTIONS = ("lease", "sync", "raft", "self_test", "fast_path", "repair_policy", "quiet_segments")
"""The keys that say how a cluster behaves, as opposed to what its site consists of."""
LABS = [file for file in ROOT.glob("hafw/lab/*.yaml") if "policy" not in file.name]
FILES = sorted([*LABS, *ROOT.glob("examples/*/cluster.yaml")])
NEEDED_BY_THE_SITE = {"examples/aws/cluster.yaml": {"lease"}}


def changed_sections(config):
    """Return the keys of `SECTIONS` whose values are not the schema's defaults."""
    fields = ClusterConfig.model_fields
    return {
        key
        for key in SECTIONS
        if getattr(config, key) != fields[key].get_default(call_default_factory=True)
    }


def from_setup(*, by_terminal, hypervisor=None):
    """Return the cluster.yaml that setup writes with Enter at each question, or with --yes."""

    @click.command()
    def command():
        plan = choose_quorum(planned(), SetupFlags())
        return ask_about_surroundings(plan, SetupFlags(), hypervisor, Prompter(by_terminal))

    result = CliRunner().invoke(command, input="\n" * 9, standalone_mode=False)
    return cluster_text(result.return_value)


def check_defaults(config, needed=frozenset()):
    assert config.quorum == "majority"
    assert changed_sections(config) == needed
    ethernet = {name for group in config.groups.values() for name in group.vips}
    ethernet -= config.routed.segments.keys()
    assert config.runs_self_test == bool(ethernet)
    gateway = next(iter(config.groups.values())).order[0]
    ports = config.nodes[gateway].segments
    assert set(wanted_source_macs(config, gateway)) == {ports[name].device for name in ethernet}


@pytest.mark.parametrize("by_terminal", [True, False])
def test_setup_writes_the_defaults(by_terminal):
    check_defaults(read_cluster(from_setup(by_terminal=by_terminal)))


def test_enter_and_yes_agree_on_a_virtual_machine_too():
    hypervisor = Hypervisor("KVM", "turn off the MAC filter")
    text = from_setup(by_terminal=True, hypervisor=hypervisor)
    assert text == from_setup(by_terminal=False, hypervisor=hypervisor)
    check_defaults(read_cluster(text))


def test_the_importer_writes_the_defaults(tmp_path):
    for name, text in PAIR.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    imported = import_files([tmp_path / name for name in PAIR], LocalHost("elsewhere"))
    config = read_cluster(imported.text)
    check_defaults(config, {"sync"})
    assert config.sync == type(config.sync)(transport="unicast")  # As in conntrackd.conf.


@pytest.mark.parametrize("file", [str(file.relative_to(ROOT)) for file in FILES])
def test_the_labs_and_the_examples_have_the_defaults(file):
    check_defaults(read_cluster((ROOT / file).read_text()), NEEDED_BY_THE_SITE.get(file, set()))


@pytest.mark.parametrize("file", ["docker-compose.yml", "vagrant/Vagrantfile", "vagrant/cluster"])
def test_containers_and_virtual_machines_use_the_file_of_the_lab(file):
    text = (ROOT / file).read_text()
    assert "hafw/lab/cluster.yaml" in text
    assert not re.search("quorum|self_test|two.node.fallback", text)
