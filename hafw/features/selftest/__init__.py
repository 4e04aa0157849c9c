"""The daemon hafw-probed, which tests the data path with probes from other gateways."""
