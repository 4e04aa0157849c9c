"""Test the keys `routes` and `shaping` of cluster.yaml."""

import pytest
from pydantic import ValidationError

from hafw.features.network.shaping import shaped_lines
from tests.support.checks import with_providers
from tests.support.config_edits import edited

UP = {"upload_mbit": 18}
ROUTE = {"to": "10.0.7.0/24", "via": "192.0.2.10"}


@pytest.mark.parametrize(
    ("edit", "words"),
    [
        ({"routes": [ROUTE | {"via": "10.0.6.1"}]}, "network of no segment"),
        ({"routes": [ROUTE | {"via": "192.0.2.254"}]}, "cluster's own address"),
        ({"routes": [ROUTE | {"via": "192.0.2.2"}]}, "cluster's own address"),
        ({"routes": [ROUTE | {"via": "2001:db8:1::10"}]}, "not of the family"),
        ({"routes": [ROUTE | {"to": "198.51.100.0/24"}]}, "hide the hosts"),
        ({"routes": [ROUTE | {"to": "203.0.113.0/26"}]}, "hide the nodes"),
        ({"routes": [ROUTE, ROUTE]}, "routes.0 already"),
        ({"routes": [ROUTE], "groups.main.routes": [ROUTE]}, "routes.0 already"),
        ({"shaping.wan": {}}, "or both"),
        ({"shaping.wan": {"upload_mbit": 0}}, "greater than"),
        ({"shaping.dsl": UP}, "no segment, provider or device"),
        ({"shaping.vpn": UP, "devices.vpn": {"device": "tun*"}}, "pattern"),
    ],
)
def test_a_mistake_is_refused(edit, words):
    with pytest.raises(ValidationError, match=words):
        edited(edit)


def test_a_provider_is_shaped_where_its_ip_packets_pass():
    config = with_providers()
    rates = edited({"shaping.wan": UP}).shaping["wan"]
    config = config.model_copy(update={"shaping": dict.fromkeys(config.providers, rates)})
    modem = config.nodes["gw1"].segments[config.providers["cable"].segment].device
    lines = {line.name: (line.interface, line.upload) for line in shaped_lines(config, "gw1")}
    assert lines["cable"] == (modem, 2_250_000)
    assert lines["dsl"] == ("ppp-dsl", 2_250_000)
