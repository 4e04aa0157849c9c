"""What `test_checkout` runs in its machine: the reference site from a checkout, on a slow line."""

import sys
from pathlib import Path

from tests.support.booted_lab import booted_lab
from tests.support.booted_office import Office
from tests.support.checkout_site import assert_site_works, build_site, cut_active_gateway
from tests.support.site import Site
from tests.vm.pppoe_site import say
from tests.vm.shaping_story import LOW_MS, WAIT_S, round_trips_ms, slow_line_down


def main(folder):
    with booted_lab(Path("/tmp"), folder / "site/cluster.yaml") as booted:
        office = Office(booted, installation="")
        say("the machines have booted")
        build_site(office, folder)
        say("the site is built")
        assert_site_works(office, WAIT_S)
        survivor = cut_active_gateway(office, WAIT_S)
        assert_site_works(office, WAIT_S)
        say("the site works after a power cut")
        assert "cake" in survivor.run("tc qdisc show dev wan0")
        site = Site(booted.lab)
        slow_line_down(site)
        assert max(round_trips_ms(site, "after a power cut")) < LOW_MS
        say("passed")


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve())
