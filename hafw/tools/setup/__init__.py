"""The parts of `hafwctl setup`, which turns bare machines into a cluster.

The first node inspects its machine (`discovery`), proposes a cluster (`plan`), renders the YAML
files (`templates`) and installs them atomically (`node_files`). The other nodes then fetch the
files (`join_server`, `join_client`), which are adjusted to their devices (`adapt`). The command,
its questions and the first start are in `hafw.cli`.
"""
