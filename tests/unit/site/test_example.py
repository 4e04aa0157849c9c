"""Test that the reference site is valid, alone and with the features of the site test."""

import shutil
import subprocess

import pytest

from hafw.config.load import load_cluster
from hafw.policy.reader import load_policy
from tests.site.features import EXAMPLE, FEATURES, cluster_text, compatible, policy_texts
from tests.site.network import PROGRAMS
from tests.site.plan import draw


def check(file):
    return subprocess.run(
        [PROGRAMS / "hafwctl", "check", file], capture_output=True, text=True, check=False
    )


@pytest.mark.system
def test_the_reference_site_passes_check_without_a_warning():
    done = check(EXAMPLE)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.system
@pytest.mark.parametrize("required", ["", "routed", "provider"])
@pytest.mark.parametrize("seed", range(30))
def test_a_drawn_site_is_valid(tmp_path, seed, required):
    features = draw(seed, 0, required).features
    for name, text in {"cluster.yaml": cluster_text(features), **policy_texts(features)}.items():
        (tmp_path / name).write_text(text)
    cluster = load_cluster(tmp_path / "cluster.yaml")
    load_policy(tmp_path / "policy.yaml", cluster)
    assert cluster.routed.segments or required != "routed"
    assert cluster.providers or required != "provider"


def test_dnsmasq_accepts_its_file():
    file = EXAMPLE / "services/etc/dnsmasq.d/site.conf"
    subprocess.run(["dnsmasq", "--test", f"--conf-file={file}"], check=True)


@pytest.mark.system
@pytest.mark.parametrize("order", [1, -1], ids=["first-features", "last-features"])
def test_as_many_features_as_fit_together_pass_check(tmp_path, order):
    features = frozenset()
    for name in 2 * list(FEATURES)[::order]:
        if compatible(features | {name}):
            features |= {name}
    for name, text in {"cluster.yaml": cluster_text(features), **policy_texts(features)}.items():
        (tmp_path / name).write_text(text)
    done = check(tmp_path / "cluster.yaml")
    assert done.returncode == 0, done.stderr


@pytest.mark.system
def test_a_checkout_is_judged_on_a_machine_without_a_node(tmp_path):
    edited = shutil.copytree(EXAMPLE, tmp_path / "edited")
    last = "  - {from: any, to: self, services: [ping], action: accept}\n"
    useless = "  - {from: lan, to: dmz, tcp: 23, action: drop}\n"
    policy = edited / "policy.yaml"
    policy.write_text(policy.read_text().replace(last, last + useless))
    assert "an apply refuses 1 of the warnings" in check(edited).stdout
    command = [PROGRAMS / "hafwctl", "config", "diff", EXAMPLE, edited]
    assert f"+{useless}" in subprocess.check_output(command, text=True)
