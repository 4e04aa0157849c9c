"""Test that an apply takes the manual's examples and the shipped policies."""

import json
import re
from pathlib import Path

import pytest

from hafw.base.errors import ConfigError
from hafw.config.document import parse_document
from hafw.config.load import load_cluster, read_cluster
from hafw.policy.reader import read_policy
from hafw.policy.sources import Sources
from tests.support import provider_site
from tests.support.applies import assert_applies
from tests.support.paths import ROOT

pytestmark = pytest.mark.integration
LAB = (ROOT / "hafw/lab/cluster.yaml").read_text()
SITE = (ROOT / "examples/site/cluster.yaml").read_text()
FILES = {
    "banned.txt": "198.18.0.9\n",
    "dns.py": "def classify(flow):\n    return True\n",
}
"""The files that the examples name, but do not show."""
HOSTS = """hosts:
  tablet: {mac: "02:00:5e:10:00:01"}
  laptop: {mac: "02:00:5e:10:00:02"}
  printer: {mac: "02:00:5e:10:00:03", address: 192.0.2.30}
  nas: {mac: "02:00:5e:10:00:04", address: 192.0.2.20}
"""
"""The hosts that the guide to hosts has named by command."""


def examples():
    for page in (ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))):
        blocks = re.findall(r"(?s)```yaml\n(.*?)```", page.read_text())
        for number, block in enumerate(blocks):
            if page.stem == "hours" and number:
                block = blocks[0] + block
            if re.search(r"(?m)^(rules|nat|tests|marks|notrack):", block):
                yield pytest.param(page, block, id=f"{page.stem}-{number}")


def completed(block, cluster_text):
    """Return an example with the zones and lists that it presumes, and a cluster that fits it."""
    written = parse_document("policy.yaml", block).value
    cluster = read_cluster(cluster_text)
    places = [*next(iter(cluster.nodes.values())).segments, *cluster.devices, *cluster.providers]
    zones = written.get("zones", {})
    zoned = {place for members in zones.values() for place in members}
    used = set(re.findall(r"[\w-]+", block))
    presumed = {place: [place] for place in places if place in used - zoned} | zones
    if "remote" in used:
        presumed.setdefault("remote", ["vpn"])
    lacking = {place for members in presumed.values() for place in members} - set(places)
    if lacking and not cluster.devices:
        devices = {place: {"device": f"{place}0", "group": "main"} for place in lacking}
        cluster = read_cluster(f"{cluster_text}devices: {json.dumps(devices)}\n")
    addresses = {"office": ["198.18.0.0/24"]} | written.get("addresses", {})
    return json.dumps(written | {"zones": presumed, "addresses": addresses}), cluster


@pytest.mark.parametrize(("page", "block"), list(examples()))
def test_an_example_of_the_manual_applies(page, block):
    shown = re.findall(r"(?s)```nft\n# (\S+)\n(.*?)```", page.read_text())
    files = FILES | dict(shown)
    if page.stem == "hosts":
        files["hosts.yaml"] = HOSTS
    errors = []
    for cluster_text in (SITE, provider_site.CLUSTER, LAB):
        try:
            text, cluster = completed(block, cluster_text)
            file = Path("policy.yaml")
            read = read_policy(file, cluster, Sources(file, {file.name: text} | files))
        except ConfigError as error:
            errors.append(str(error))
        else:
            return assert_applies(*read, cluster)
    pytest.fail("\n".join(errors))


@pytest.mark.parametrize(
    "file",
    sorted([*ROOT.glob("examples/*/cluster.yaml"), *ROOT.glob("hafw/lab/*[!y].yaml")]),
    ids=lambda file: f"{file.parent.name}-{file.stem}",
)
def test_a_shipped_policy_applies(file):
    cluster = load_cluster(file)
    assert_applies(*read_policy(file.with_name(Path(cluster.policy).name), cluster), cluster)
