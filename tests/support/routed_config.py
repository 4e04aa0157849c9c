"""A small routed cluster for tests that need no lab."""

from hafw.config.load import load_cluster

TEXT = """
name: routed
nodes:
  gw1:
    id: 1
    segments:
      lan: {device: eth0, addresses: [10.1.1.10/24, "2001:db8:a:1::10/64"]}
      wan:
        device: eth0
        addresses: [10.1.1.10/24, "2001:db8:a:1::10/64"]
        stands_for: [{address: 10.1.1.20, vip: 203.0.113.1}]
    links: {sync: {device: eth0, address: 10.1.1.10/24}}
  gw2:
    id: 2
    segments:
      lan: {device: eth0, addresses: [10.1.2.10/32]}
      wan: {device: eth1, addresses: [10.2.2.10/32]}
    links: {sync: {device: eth2, address: 10.9.2.10/32}}
  wit: {id: 9, role: witness, links: {sync: {device: eth0, address: 10.9.9.10/24}}}
routed:
  segments:
    lan: {networks: [10.0.0.0/8, "2001:db8:1::/48"]}
    wan: {}
  links: [sync]
groups:
  a: {index: 2, order: [gw1, gw2], vips: {lan: [], wan: [203.0.113.1]}, health_port: 7420}
  b: {index: 7, order: [gw2, gw1], vips: {lan: [], wan: ["2001:db8:f::2"]}, networks: [10.7.0.0/16]}
  c: {index: 15, order: [gw1], vips: {lan: [], wan: [203.0.113.3]}, networks: ["2001:db8:1::/64"]}
shards: {groups: [a, b, c], inside: [10.0.0.0/8, 10.7.1.0/24, "2001:db8:1::/48"]}
"""  # noqa: E501


def routed_config(directory, *replacements):
    """Load the cluster after replacing the first occurrence of each (old, new)."""
    text = TEXT
    for old, new in replacements:
        assert old in text
        text = text.replace(old, new, 1)
    (directory / "cluster.yaml").write_text(text)
    return load_cluster(directory / "cluster.yaml")
