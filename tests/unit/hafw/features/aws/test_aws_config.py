"""Test the keys of `groups.*.aws`, and what hafwd does with them."""

import asyncio
import sys
from unittest.mock import Mock

import pytest

from hafw.base.errors import ConfigError
from hafw.base.paths import NodePaths
from hafw.config.changes import Effect, compare_configs, overall_effect
from hafw.config.load import load_cluster
from hafw.features.aws.components import AwsDaemon
from hafw.features.aws.contract import awsd_config_id
from hafw.features.aws.model import plan_groups
from tests.support.mock_ec2 import EDGE, EXAMPLE, INSIDE

REGION = "region: eu-central-1"
SECOND = f"""groups:
  first:
    index: 2
    order: [gw2]
    vips: {{lan: [], wan: []}}
    aws: {{{REGION}, routes: [{{table: {INSIDE}, to: ["::0/0"], segment: lan}}]}}
"""


@pytest.fixture
def example(tmp_path):
    def load(*replacements):
        text = (EXAMPLE / "cluster.yaml").read_text()
        for old, new in replacements:
            assert old in text
            text = text.replace(old, new)
        (tmp_path / "cluster.yaml").write_text(text)
        return load_cluster(tmp_path / "cluster.yaml")

    return load


@pytest.mark.parametrize(
    ("old", "new", "key"),
    [
        (REGION, f"{REGION}a", "region"),
        (EDGE, "subnet-01234567", "routes.1.table"),
        ("segment: wan", "segment: dmz", "routes.1.segment"),
        ('"::/0"', "0.0.0.0/0", "routes.0.to"),
        ("groups:\n", SECOND, "routes.0.to"),
        pytest.param(
            '"::/0"', ", ".join(f"10.9.{n}.0/24" for n in range(126)), "routes", id="many"
        ),
        ("elastic_ips: [203.0.113.1]", "elastic_ips: [203.0.113.2]", "elastic_ips.0"),
        ("[{address: 10.0.2.20, vip: 203.0.113.1}]", "[]", "elastic_ips.0"),
        (REGION, f"{REGION}\n      endpoints: {{gw1: ec2.example}}", "endpoints.gw1"),
        (REGION, f"{REGION}\n      endpoints: {{gw9: 'https://ec2.example'}}", "endpoints.gw9"),
        *(
            (REGION, f"{REGION}\n      endpoint: {url}", "endpoint")
            for url in ("http://ec2.example", "ec2.example", "https://ec2.example:70000")
        ),
    ],
)
def test_a_mistake_is_refused_at_its_key(example, old, new, key):
    with pytest.raises(ConfigError) as caught:
        example((old, new))
    assert [problem.path for problem in caught.value.problems] == [f"groups.main.aws.{key}"]


def test_a_route_cannot_pass_to_another_group_in_one_revision(example):
    removed = (', "::/0"', "")
    assert overall_effect(compare_configs(example(), example(removed))) is Effect.LIVE
    moved = example(removed, ("groups:\n", SECOND))
    assert overall_effect(compare_configs(example(), moved)) is Effect.REFUSED


def test_only_changes_that_concern_the_daemon_restart_it(example):
    before = awsd_config_id(example(), "gw1")
    assert awsd_config_id(example(("10.0.2.20", "10.0.2.21")), "gw1") == before
    assert awsd_config_id(example(("10.0.1.20", "10.0.1.21")), "gw1") != before


def test_a_gateway_can_have_its_own_endpoint(example):
    config = example((REGION, f"{REGION}\n      endpoints: {{gw2: 'https://b.example'}}"))
    endpoints = [plan_groups(config, node)[0].endpoint for node in ("gw1", "gw2")]
    assert endpoints == [None, "https://b.example"]


def test_without_botocore_a_gateway_says_so_until_it_is_installed(example, monkeypatch, tmp_path):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    children = Mock()
    component = AwsDaemon(example(), NodePaths("gw1"), children, [])
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "botocore", None)
        asyncio.run(component.reconcile())
    assert [at.code for at in component.conditions()] == ["aws_no_botocore"]
    assert [seen.unable.code for seen in component.observations()] == ["aws_no_botocore"]
    children.want.assert_not_called()
    asyncio.run(component.reconcile())
    assert component.conditions() == []
    children.want.assert_called_once_with("awsd")
