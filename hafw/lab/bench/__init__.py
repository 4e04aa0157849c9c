"""The benchmarks behind `hafwctl drill bench-*` and `hafwctl drill churn`.

Each benchmark is one module that measures hafw against a baseline in the same run: `bad_days`,
`balance`, `churn`, `conntrack`, `dispatch`, `doctor`, `failover`, `flood`, `forward`, `idle`,
`monitoring`, `peers`, `policy`, `scale` and `sync`. They share these modules:

- `harness`: figures, tables, JSON, rounds, CPU and memory accounting, namespaces and C programs.
- `systems`: the systems under test, which are hafw, keepalived and conntrackd.
- `sync_testbed`, `ctbench`, `ct_compare`: gateways with only hafw-syncd, flows for them, and a
  comparison of their conntrack tables.

To add a benchmark, write a module with a `measure_*` function that returns a report and a
`render_*` function that formats it. Then add a command to `hafw.cli.bench.commands`.
"""
