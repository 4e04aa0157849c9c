"""Revisions of the configuration: agreeing on one, and bringing every node to it (ADR 0039).

`leader` carries out the requests of `hafwctl config`, with `operations` and the pure `changes`.
On every gateway, `manager` runs the pure `follower`, which loads the agreed revision. It takes
cluster.yaml through `cluster_follower`, and keeps `policy_files` and `service_files` current.
`witness` brings cluster.yaml to a witness.
"""
