"""Test the errors for missing sysctls, namespaces and other kernel objects, without root."""

import os
import struct

import pytest

from hafw.base.errors import KernelError, StateError
from hafw.kernel import netns, sysctl
from hafw.kernel.nft import foreign_chains
from hafw.kernel.nft.messages import Expression


def test_a_missing_sysctl_names_the_key_and_what_it_needs():
    with pytest.raises(KernelError, match=r"net/netfilter/no_such: ENOENT; .*nf_conntrack"):
        sysctl.read("net/netfilter/no_such")
    with pytest.raises(KernelError, match=r"conf/no_such_device/\w+: .* interface must exist"):
        sysctl.differences(sysctl.device_sysctls(sysctl.PHYSICAL, "no_such_device")[2:3])


def test_virtual_devices_are_held_to_more_than_physical_ones():
    physical = {s.key for s in sysctl.device_sysctls(sysctl.PHYSICAL, "eth0")}
    virtual = {s.key for s in sysctl.device_sysctls(sysctl.VIRTUAL, "eth0")}
    assert physical < virtual
    assert "net/ipv6/conf/eth0/addr_gen_mode" in virtual - physical
    assert all("{}" not in key for key in virtual)


def test_every_sysctl_gives_its_reason_and_none_switches_forwarding_on():
    for setting in (*sysctl.GATEWAY, *sysctl.PHYSICAL, *sysctl.VIRTUAL):
        assert setting.why
        assert "forward" not in setting.key


@pytest.mark.usefixtures("stable_descriptors")
def test_a_network_namespace_that_is_not_there(tmp_path):
    open_before = len(os.listdir("/proc/self/fd"))
    before = netns.inode()
    missing = tmp_path / "none"
    with pytest.raises(StateError, match="none: No such file"), netns.entered(missing):
        pass
    assert netns.inode() == before
    assert len(os.listdir("/proc/self/fd")) == open_before


def test_something_that_is_no_network_namespace(tmp_path):
    plain = tmp_path / "plain"
    plain.touch()
    with pytest.raises(KernelError, match="entering a network namespace"), netns.entered(plain):
        pass


@pytest.mark.parametrize(
    ("name", "code", "drops"),
    [("queue", None, True), ("reject", None, True), ("counter", None, False)]
    + [("immediate", code, code in (0, 3, 0x50003)) for code in (-5, -1, 0, 1, 3, 0x50003)],
)
def test_which_expressions_can_drop(name, code, drops):
    """The verdicts are those of linux/netfilter.h. NF_QUEUE has the queue in its upper half."""
    fields = {}
    if code is not None:
        verdict = struct.pack("=HH", 8, 1) + struct.pack("!i", code)
        fields[2] = struct.pack("=HH", 4 + len(verdict), 2) + verdict
    expression = Expression(name, fields)
    assert (foreign_chains._can_drop(expression), expression.verdict()[1]) == (drops, "")


def test_without_ipv6_in_the_kernel_none_of_its_settings_is_asked_for(tmp_path, monkeypatch):
    monkeypatch.setattr(sysctl, "_ROOT", tmp_path)
    for template in (sysctl.PHYSICAL, sysctl.VIRTUAL):
        keys = [setting.key for setting in sysctl.device_sysctls(template, "lan0")]
        assert keys
        assert not [key for key in keys if "ipv6" in key]
    assert sysctl.device_sysctls(sysctl.WITH_IPV6, "lan0") == []
