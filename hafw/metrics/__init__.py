"""A node's figures for Prometheus and Graphite, given by hafwd; alert rules and a dashboard."""
