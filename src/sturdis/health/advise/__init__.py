"""The `advise` command: estimate a server's headroom and suggest how to scale."""
