"""hafwd's metrics for Prometheus and Graphite, with alert rules and a Grafana dashboard."""
