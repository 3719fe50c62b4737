"""The dashboard for `watch` and `doctor --html`, and the Prometheus metrics."""
