"""Test how missing kernel features and privileges are reported, using fake probe results."""

import errno
from dataclasses import replace

import pytest

from hafw.base.errors import KernelError, StateError
from hafw.kernel.features import FeatureProbes, missing_features
from hafw.lab import machine

ALL = (1 << 41) - 1
NET_ADMIN, SYS_ADMIN = 12, 21
NF_TABLES_GETGEN, CTNETLINK_GET_STATS, RTM_NEWLINK = 10 << 8 | 16, 1 << 8 | 5, 16


def answers(**refused):
    """Return probes of a kernel with every feature, except that named requests fail with an
    errno.
    """
    kinds = {
        "nf_tables": NF_TABLES_GETGEN,
        "conntrack": CTNETLINK_GET_STATS,
        "macvlan": RTM_NEWLINK,
    }
    codes = {kinds[name]: code for name, code in refused.items()}

    def netlink(_protocol, kind, _flags, _body):
        # A kernel with macvlan support returns EINVAL for a macvlan without a parent.
        return codes.get(kind, errno.EINVAL if kind == RTM_NEWLINK else 0)

    return FeatureProbes(lambda: ALL, lambda: None, lambda: True, netlink)


def test_nothing_is_missing():
    assert missing_features("gateway", answers()) == []
    assert missing_features("witness", answers()) == []


@pytest.mark.parametrize(
    ("refused", "said"),
    [
        ({"nf_tables": errno.EINVAL}, "modprobe nf_tables"),
        ({"conntrack": errno.EINVAL}, "modprobe nf_conntrack_netlink"),
        ({"macvlan": errno.EOPNOTSUPP}, "modprobe macvlan"),
    ],
)
def test_each_netlink_feature_names_its_remedy(refused, said):
    (line,) = missing_features("gateway", answers(**refused))
    assert said in line


def test_all_that_is_missing_comes_at_once():
    bare = replace(
        answers(nf_tables=errno.EINVAL, conntrack=errno.EINVAL, macvlan=errno.EOPNOTSUPP),
        tcx=lambda: False,
    )
    assert len(missing_features("gateway", bare)) == 4


def test_an_old_kernel_is_told_by_its_hook():
    (line,) = missing_features("gateway", replace(answers(), tcx=lambda: False))
    assert "Linux 6.6 or newer with CONFIG_NET_XGRESS is needed" in line


def test_without_arrays_the_hook_is_not_asked():
    def refuse():
        raise KernelError(errno.ENOSYS, "a BPF array", "hafw_probe")

    probes = replace(answers(), make_array=refuse, tcx=lambda: pytest.fail("asked"))
    (line,) = missing_features("gateway", probes)
    assert "CONFIG_BPF_SYSCALL" in line
    assert "ENOSYS" in line


def test_missing_rights_are_all_that_is_said():
    bare = FeatureProbes(
        lambda: ALL & ~(1 << SYS_ADMIN) & ~(1 << NET_ADMIN),
        lambda: pytest.fail("asked"),
        lambda: pytest.fail("asked"),
        lambda *_: pytest.fail("asked"),
    )
    (line,) = missing_features("gateway", bare)
    assert line.startswith("this process lacks CAP_NET_ADMIN, CAP_SYS_ADMIN: run it as root")
    assert missing_features("witness", bare) == []


@pytest.mark.parametrize("role", ["gateway", "witness"])
@pytest.mark.parametrize("name", ["os.memfd_create", "os.pidfd_open", "signal.pidfd_send_signal"])
def test_a_function_that_python_lacks_is_named(monkeypatch, role, name):
    monkeypatch.delattr(name)
    (line,) = missing_features(role, answers())
    assert name in line


@pytest.mark.parametrize(("uid", "refusals"), [(0, 1), (1000, 0)])
def test_a_witness_needs_capabilities_only_to_give_up_root(monkeypatch, uid, refusals):
    monkeypatch.setattr("os.geteuid", lambda: uid)
    assert len(missing_features("witness", FeatureProbes(lambda: 0))) == refusals


def test_a_witness_needs_no_gate():
    bare = replace(answers(nf_tables=errno.EINVAL), tcx=lambda: False)
    assert missing_features("witness", bare) == []


def test_a_lab_on_such_a_machine_is_refused_in_one_line(monkeypatch):
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr("shutil.which", lambda tool: f"/bin/{tool}")
    monkeypatch.setattr(machine, "in_private_mount_namespace", lambda: False)
    monkeypatch.setattr(machine, "missing_features", lambda _role: ["no tcx", "no macvlan"])
    with pytest.raises(StateError) as refusal:
        machine.require_machine()
    assert str(refusal.value) == "this machine cannot run a gateway: no tcx; no macvlan"


def test_ipv6_is_needed_only_by_who_has_addresses_of_it():
    """Hardened machines may boot with ipv6.disable=1."""
    without = replace(answers(), ipv6=lambda: False)
    assert missing_features("gateway", without) == []
    (line,) = missing_features("gateway", without, ipv6=True)
    assert "ipv6.disable=1" in line
    assert missing_features("gateway", answers(), ipv6=True) == []
