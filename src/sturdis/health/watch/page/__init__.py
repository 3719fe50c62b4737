"""The page of `watch` and of `doctor --html`, and the metrics beside it."""
