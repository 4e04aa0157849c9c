"""The checked load of `tests.bench.balance_load` for the VPC of examples/aws.

It takes the number of IPv4 flows, which are all translated, and of IPv6 flows, which are routed.
Each line on stdin is a time, and the reply has one report for each family.
"""

import gc
import os
import resource
import sys

from hafw.lab.probes.loop import Loop, write_line
from hafw.lab.probes.plan import Addresses
from tests.bench.balance_load import LoadGenerator

IPV4 = Addresses(4, "10.0.128.10", "198.51.100.10", "10.0.128.20", "203.0.113.1")
IPV6 = Addresses(
    6, "2001:db8:0:80::10", "2001:db8:2::10", "2001:db8:0:80::20", "2001:db8:0:80::20"
)


def main():
    allowed = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, allowed))
    gc.disable()
    loop = Loop()
    counts = zip((IPV4, IPV6), map(int, sys.argv[1:]), strict=True)
    loads = [LoadGenerator(loop, (addresses,), count) for addresses, count in counts]

    def on_request(_mask):
        if line := os.read(0, 4096):
            write_line([load.take(int(line)) for load in loads])
        else:
            loop.stop()

    loop.watch(0, on_request)
    loop.run()


if __name__ == "__main__":
    main()
