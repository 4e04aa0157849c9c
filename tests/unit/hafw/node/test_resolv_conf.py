"""The file with the provider's name servers."""

import os
import stat

from hafw.features.providers.lines import write_resolv_conf


def test_the_file_is_readable_when_it_appears_whatever_the_umask(tmp_path, monkeypatch):
    modes = []

    def replace(source, target, real=os.replace):
        modes.append(stat.S_IMODE(source.stat().st_mode))
        real(source, target)

    monkeypatch.setattr(os, "replace", replace)
    umask = os.umask(0o077)
    try:
        write_resolv_conf(tmp_path / "resolv.conf", "nameserver 192.0.2.53\n")
    finally:
        os.umask(umask)
    assert modes == [0o644]
    assert (tmp_path / "resolv.conf").read_text() == "nameserver 192.0.2.53\n"
