"""The registry of replicated flows, and the digests by which nodes compare their registries."""
