# One of stage, prod; all else is in the spec, for sturdis render --helm.
environment: prod
