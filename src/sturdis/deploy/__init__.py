"""Commands that deploy Redis: `up`, `apply`, `grow`, `connect` and `render` (in `gitops`).

Code belongs here if it starts a server, or creates or changes a deployment. The manifests and
config files themselves are built in `model/render`.
"""
