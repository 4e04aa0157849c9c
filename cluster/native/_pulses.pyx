# cython: language_level=3, freethreading_compatible=False
"""Lease renewals in the steady state (`cluster.lease.steady`), and requests for signs of life."""

from libc.stdint cimport int64_t, uint64_t

include "renewer.pxi"
include "loop.pxi"
include "watcher.pxi"
