"""The benchmarks. `make bench-NAME ARGS=...` runs the click command `main` of the module NAME.

Each benchmark measures hafw against a baseline in the same run. They share these modules:

- `options`: the common options, and how a report is saved and shown.
- `harness`: figures, tables, JSON, rounds, CPU and memory accounting, namespaces and C programs.
- `systems`: the systems under test, which are hafw, keepalived and conntrackd.
- `sync_testbed`, `ctbench`, `ct_compare`: gateways with only hafw-syncd, flows for them, and a
  comparison of their conntrack tables.
- `balance_load`, `balance_capture`, `balance_monitor`: thousands of verified flows.
"""
