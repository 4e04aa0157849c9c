"""The commands `hafwctl drill bench-*` and `churn`. The benchmarks are in `hafw.lab.bench`."""
