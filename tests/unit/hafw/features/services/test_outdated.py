"""Test which edits of a service's file count as outdated copies."""

import pytest

from hafw.features.services.outdated import is_outdated_copy


def peers(names):
    text = "[Interface]\nPrivateKey = secret\n"
    for name in names.split():
        text += f"\n[Peer]\nPublicKey = {name}\nAllowedIPs = address of {name}\n"
    return text.encode()


@pytest.mark.parametrize(
    ("earlier", "in_force", "edit", "is_outdated"),
    [
        ("ann bob", "ann", "ann bob", True),
        ("ann bob", "ann", "ann bob carl", True),
        ("ann bob", "ann", "bob", True),
        ("ann bob", "ann dora", "ann bob carl", True),
        ("ann", "ann bob", "ann carl", True),
        ("ann bob", "ann", "ann carl", False),
        ("ann bob", "ann dora", "ann dora bob", False),
        ("ann", "ann bob", "ann", False),
        ("ann", "ann bob", "", False),
    ],
)
@pytest.mark.parametrize("newline", [b"\n", b"\r\n"])
def test_an_edit_is_outdated_if_it_lacks_all_newer_changes(
    earlier, in_force, edit, is_outdated, newline
):
    saved = peers(edit).replace(b"\n", newline)
    assert is_outdated_copy(peers(earlier), peers(in_force), saved) == is_outdated


def test_commenting_out_is_a_removal():
    assert is_outdated_copy(b"ann\nbob\n", b"ann\n# bob\n", b"ann\nbob\n")
    assert not is_outdated_copy(b"ann\n", b"ann\nbob\n", b"ann\n# bob\n")


def test_a_file_that_is_rewritten_is_not_outdated():
    assert not is_outdated_copy(b"a\nb\n", b"a\nb\nc\n", b"x\ny\n")
    assert not is_outdated_copy(b"", b"a\n", b"x\ny\n")
