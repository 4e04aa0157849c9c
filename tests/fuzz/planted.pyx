# cython: language_level=3, boundscheck=False, wraparound=False
"""A reader of deltas that is told of more bytes than there are: what the sanitizers must find."""

include "native/flows/layout.pxi"
include "native/flows/hash.pxi"
include "native/wire/decode.pxi"


def read_beyond(bytes payload not None, uint32_t more):
    """Reads `payload` as if `more` bytes followed it."""
    cdef NativeDelta d
    return read_delta(<const uint8_t*><const char*>payload, <uint32_t>len(payload) + more, 0, NULL, &d)
