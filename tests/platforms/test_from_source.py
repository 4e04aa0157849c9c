"""Test the sources on fresh systems with newer Pythons. Run with `make platform-test`."""

import pytest

from tests.platforms.systems import fresh_system, inside
from tests.support.paths import ROOT

pytestmark = [pytest.mark.long, pytest.mark.online, pytest.mark.timeout(3600)]
TIMERS = "--heartbeat-ms 100 --lease-ms 1000"


def test_the_two_commands_of_the_readme_work_on_debian_13():
    """Each command's downloads run first, so that the rest can have a private network."""
    inside("trixie-readme", "make install-lab; .venv/bin/python -V | grep -F 3.13.", "--fresh")
    inside("trixie-readme", f"make drill TIMERS='{TIMERS}'", "--offline")
    inside("trixie-readme", "make install")
    inside("trixie-readme", "make test", "--offline")


def test_an_installation_from_git_runs_a_drill_with_python_3_14():
    packages = (
        "python3.14-dev python3.14-venv clang gcc libbpf-dev "
        "conntrack ethtool iproute2 kmod netbase nftables procps"
    )
    install = "python3.14 -m venv /opt/hafw; /opt/hafw/bin/pip install -q git+file:///hafw"
    fresh_system("forky-git", packages, install, ROOT)
    drill = f"""
      cd /tmp
      rm -r /hafw
      /opt/hafw/bin/python -c 'import sync.native._codec, cluster.native._pulses'
      /opt/hafw/bin/hafwctl drill run {TIMERS} power-cut"""
    inside("forky-git", drill, "--offline")
