"""Test that a site directory is read as a whole backup, or refused."""

import pytest

from hafw.base.errors import StateError
from hafw.tools.setup.backup_file import decode_backup
from hafw.tools.setup.site_backup import backup_of_site
from tests.support.checkout_site import WG0, make_checkout


@pytest.fixture
def site(tmp_path):
    make_checkout(tmp_path, "")
    return tmp_path / "site"


def test_the_backup_has_the_files_with_their_secrets_and_modes(site):
    content = backup_of_site(site)
    backup = decode_backup(content, "the site")
    assert backup.cluster == (site / "cluster.yaml").read_text()
    assert backup.policy == (site / "policy.yaml").read_text()
    assert backup.services.keys() == {f"/{WG0}", "/etc/dnsmasq.d/site.conf"}
    tunnel = backup.services[f"/{WG0}"]
    assert (site / "secrets" / WG0).read_bytes().split()[-1] in tunnel.content
    assert tunnel.access.mode == 0o600
    assert backup_of_site(site) == content


def test_a_missing_secret_is_refused(site):
    (site / "secrets" / WG0).unlink()
    with pytest.raises(StateError, match=f"put it into .*secrets/{WG0}"):
        backup_of_site(site)


def test_a_file_that_would_be_ignored_is_refused(site):
    (site / "rules.nft").touch()
    with pytest.raises(StateError, match=r"would ignore: rules\.nft"):
        backup_of_site(site)
