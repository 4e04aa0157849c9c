"""Test that the history, a preview and a rollback's question call WireGuard peers by name."""

import pytest

from hafw.features.services.bundle import FileAccess, ServiceFile, file_changes
from hafw.features.services.returning_peers import returning_peers

PATH = "/etc/wireguard/wg0.conf"
KEY = "B" * 42 + "A="
OTHER = f"[Peer]\nPublicKey = {'C' * 42}A=\n"


def files(peers):
    content = f"[Interface]\nListenPort = 51820\n{peers}".encode()
    return {PATH: ServiceFile(content, FileAccess("root", "root", 0o600))}


@pytest.mark.parametrize(
    "heading",
    ["[Peer]\n# bob\n", "# bob\n[Peer]\n", "[Peer]  # bob\r\n", "### Name = bob \n[peer]\n"],
)
def test_a_comment_names_its_peer(heading):
    with_bob = files(f"{OTHER}{heading}PublicKey = {KEY}\n")
    assert file_changes(files(OTHER), with_bob)[0].text.endswith("admits bob")
    assert file_changes(with_bob, files(OTHER))[0].text.endswith("revokes bob")
    (line,) = returning_peers(files(OTHER), with_bob)
    assert line.startswith(f"bob: {KEY}")


@pytest.mark.parametrize("comment", [f"PresharedKey = {'D' * 42}A=", "D" * 43 + "=", "a\x1b[2J"])
def test_other_comments_stay_private(comment):
    new = files(f"[Peer]\n# {comment}\nPublicKey = {KEY}\n")
    assert file_changes(files(""), new)[0].text.endswith(f"admits {KEY}")
