# cython: language_level=3, boundscheck=False, wraparound=False, initializedcheck=False
# cython: cdivision=True, embedsignature=False, freethreading_compatible=False
"""The native hot path of ct_sync, which produces the same bytes and values as the Python modules.

It has parsers, builders, the registry's table and system calls, but no policy. Anything unusual is
left to the Python classes, which are also the *reference* implementation that the tests compare
it with. A flow is *plain* if this module can handle it, and *rich* otherwise. No object
here is thread-safe. Lengths are checked by hand, because boundscheck does not cover pointers.
"""

include "flows/layout.pxi"
include "flows/annex.pxi"
include "flows/hash.pxi"
include "flows/slots.pxi"
include "wire/crypto.pxi"
include "flows/table.pxi"
include "wire/decode.pxi"
include "kernel/build.pxi"
include "ask.pxi"
include "kernel/parse.pxi"
include "kernel/event.pxi"
include "wire/encode.pxi"
include "kernel/sockets.pxi"
include "kernel/batch.pxi"
include "kernel/look_up.pxi"
include "holder/postpone.pxi"
include "holder/publish.pxi"
include "wire/seal.pxi"
include "holder/send.pxi"
include "holder/pump.pxi"
include "follower/apply.pxi"
include "follower/open.pxi"
include "kernel/dump.pxi"
include "holder/serve.pxi"
include "holder/strict.pxi"
include "holder/adopt.pxi"
