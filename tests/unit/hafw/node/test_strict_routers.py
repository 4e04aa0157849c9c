"""Test the detection of VIPs outside a node's own subnets, and the ARP requests sent for them."""

from ipaddress import IPv4Address

from hafw.base.frames import request_frame
from hafw.config.document import parse_document, validate
from hafw.config.model import ClusterConfig
from hafw.features.network.strict_routers import strict_senders
from tests.support.paths import ROOT

LAB = ROOT / "hafw/lab/cluster.yaml"


def test_only_a_segment_whose_vip_is_elsewhere_is_meant():
    text = LAB.read_text()
    assert strict_senders(validate(parse_document("c", text), ClusterConfig), "gw1") == []
    private = text.replace("198.51.100.1/24", "10.255.0.1/24").replace(
        "198.51.100.2/24", "10.255.0.2/24"
    )
    config = validate(parse_document("c", private), ClusterConfig)
    (sender,) = strict_senders(config, "gw2")
    assert (sender.network.device, sender.interface) == ("wan0", "hv1-wan")
    assert sender.mac.hex() == "00005e000101"
    assert IPv4Address("198.51.100.254").packed in sender.vips


def test_a_request_is_as_rfc_826_has_it():
    mac = bytes.fromhex("00005e000101")
    frame = request_frame(mac, IPv4Address("198.51.100.254"), IPv4Address("198.51.100.1"))
    assert frame.hex() == (
        "ffffffffffff" "00005e000101" "0806"
        "0001" "0800" "06" "04" "0001"
        "00005e000101" "c63364fe" "000000000000" "c6336401"
    )  # fmt: skip
