"""Build the reference site from a Git checkout. `make vm-checkout` does so with shaping too."""

import pytest

from tests.support.booted_lab import booted_lab
from tests.support.booted_office import Office
from tests.support.checkout_site import (
    assert_site_works,
    build_site,
    cut_active_gateway,
    make_checkout,
)

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600), pytest.mark.gate("setup")]


def test_bare_machines_become_the_reference_site(lab_alone, tmp_path):
    make_checkout(tmp_path, "")
    with booted_lab(tmp_path, tmp_path / "site/cluster.yaml") as site:
        office = Office(site)
        build_site(office, tmp_path)
        assert_site_works(office)
        cut_active_gateway(office)
        assert_site_works(office)
