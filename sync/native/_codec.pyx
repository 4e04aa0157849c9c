# cython: language_level=3, boundscheck=False, wraparound=False, initializedcheck=False
# cython: cdivision=True, embedsignature=False, freethreading_compatible=False
"""The native hot path of ct_sync: the same bytes and values as the pure modules, without objects.

Parsing, building, the registry's table and system calls; no policy. Whatever is not common is
left to the Python classes, which stay the reference: `sync.codecs` says which of the two runs.
Everything here belongs to one thread. Lengths are checked by hand: boundscheck knows nothing of
pointers.
"""

include "layout.pxi"
include "hash.pxi"
include "slots.pxi"
include "crypto.pxi"
include "table.pxi"
include "decode.pxi"
include "build.pxi"
include "ask.pxi"
include "parse.pxi"
include "event.pxi"
include "encode.pxi"
include "publish.pxi"
include "sockets.pxi"
include "seal.pxi"
include "send.pxi"
include "pump.pxi"
include "batch.pxi"
include "apply.pxi"
include "open.pxi"
include "dump.pxi"
