"""Test that nft can load hafw's tables as `nft list ruleset` saves them
(docs/reference/rules.md).
"""

import subprocess

import pytest

from tests.support.policy_packets import load

pytestmark = [pytest.mark.integration, pytest.mark.quick]
POLICY = """
addresses:
  banned: {live: true}
  some: [192.0.2.20, 203.0.113.0/24, "2001:db8:1::20"]
clamp_mss: true
log_refused: true
helpers: {ftp: 21, tftp: 69}
notrack: [{from: lan, to: wan, services: ntp, source: some}]
rules:
- {from: wan, source: banned, action: drop}
- {from: lan, to: wan, services: http, action: accept, synproxy: true}
- {from: lan, services: ssh, action: accept, limit_per_source: 5/minute, log: true}
- {from: lan, services: https, action: accept, connections_per_source: 5}
- {from: lan, services: dns, action: accept, limit: 9/hour, sync: delayed}
- {from: lan, services: ping, action: accept, sync: never}
- {from: wan, action: reject}
nat:
  nptv6:
  - {on: wan, inside: "fd01::/48", outside: "2001:db8:9::/48", checksum_neutral: true}
  - {on: wan, inside: "fd02::/64", outside: "2001:db8:a::/64", checksum_neutral: true}
  masquerade: [{from: lan, to: wan}]
  dnat: [{on: wan, ports: 81, to: ["192.0.2.20:80", "[2001:db8:1::20]:80"]}]
"""


def test_nft_loads_a_saved_ruleset_and_lists_it_unchanged(site, tmp_path):
    load(site, POLICY)
    saved = site.nft("list ruleset")
    assert "ct event set" in saved
    (tmp_path / "saved.nft").write_text(saved)
    command = ["unshare", "--net", "sh", "-c", "nft -f saved.nft && nft list ruleset"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.strip() == saved.strip()
