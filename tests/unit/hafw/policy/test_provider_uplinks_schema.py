"""Test the errors and warnings about providers as uplinks."""

import pytest

from hafw.base.errors import ConfigError
from hafw.policy.lint.warnings import uplink_warnings
from hafw.policy.schema.marks import marks_site_problems
from hafw.policy.schema.model import Policy
from tests.support.checks import with_providers


def policy(**uplinks):
    return Policy.model_validate({"zones": {"lan": ["lan"]}, "uplinks": uplinks})


@pytest.mark.parametrize(
    ("uplinks", "paths"),
    [
        ({"cable": {}, "slow": {"segment": "dsl"}, "wan": {"via": "198.51.100.9"}}, []),
        ({"cable": {"via": "198.51.100.9"}}, ["uplinks.cable.via"]),
        ({"cable": {"segment": "coax", "via": "198.51.100.9"}}, ["uplinks.cable.segment"]),
        ({"other": {}}, ["uplinks.other.segment"]),
    ],
)
def test_a_provider_is_named_and_has_no_via(uplinks, paths):
    problems = marks_site_problems(policy(**uplinks), with_providers())
    assert [problem.path for problem in problems] == paths


@pytest.mark.parametrize(
    ("providers", "uplinks", "missing"),
    [
        (["cable"], {}, []),
        (["cable"], {"wan": {"via": "198.51.100.9"}}, ["cable"]),
        (["cable", "dsl"], {}, ["cable", "dsl"]),
        (["cable", "dsl"], {"cable": {}}, ["dsl"]),
        (["cable", "dsl"], {"cable": {}, "slow": {"segment": "dsl"}}, []),
    ],
)
def test_each_of_several_ways_out_must_be_an_uplink(providers, uplinks, missing):
    warnings = list(uplink_warnings(policy(**uplinks), with_providers(providers)))
    for name, warning in zip(missing, warnings, strict=True):
        assert f"`{name}: {{}}`" in warning


def test_a_check_names_the_provider_and_not_its_port():
    check = {"ping": {"addresses": ["198.18.0.1"]}, "segment": "coax"}
    with pytest.raises((ConfigError, ValueError), match="name the provider cable"):
        with_providers(checks={"far": check})
