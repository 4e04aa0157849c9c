"""Cluster files for the less usual layouts of a routed lab."""

from hafw.lab.config_files import default_config_file, routed_config_file


def single_interface():
    """Return a cluster whose nodes have one interface, with a /32, a /128 and an IPv6 link."""
    lines = ["name: lab", "nodes:"]
    for name, number in (("gw1", 1), ("gw2", 2), ("wit", 9)):
        six = f'"fd00:{number}::10/128"'
        port = f"{{device: eth0, addresses: [10.0.{number}.10/32, {six}]}}"
        role = "role: witness" if name == "wit" else f"segments: {{lan: {port}, wan: {port}}}"
        link = f"links: {{sync: {{device: eth0, address: {six}}}}}"
        lines.append(f"  {name}: {{id: {number}, {role}, {link}}}")
    rest = routed_config_file().read_text().partition("routed:")[2]
    return "\n".join([*lines, "routed:" + rest.replace("sync0, sync1", "sync")])


def routed_on(segment):
    """Return the Ethernet lab's cluster with one segment routed. The gateways share its subnet."""
    text = default_config_file().read_text()
    v4, v6 = {"lan": ("192.0.2.", "2001:db8:1::"), "wan": ("198.51.100.", "2001:db8:2::")}[segment]
    for host in (1, 2):
        text = text.replace(f"{v4}{host}/", f"10.1.0.{host}/")
        text = text.replace(f"{v6}{host}/", f"fd00::{host}/")
    networks = f'[{v4}0/24, "{v6}/64"]' if segment == "lan" else "[]"
    return f"{text}routed: {{segments: {{{segment}: {{networks: {networks}}}}}}}\n"


LAYOUTS = {
    "single-interface": single_interface(),
    "lan": routed_on("lan"),
    "wan": routed_on("wan"),
}
