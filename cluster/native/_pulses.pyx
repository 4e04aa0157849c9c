# cython: language_level=3, freethreading_compatible=False
"""Lease renewals in the steady state, under a standing order from `cluster.lease.steady`."""

from libc.stdint cimport int64_t, uint64_t

include "renewer.pxi"
include "loop.pxi"
