# Written by sturdis render from the spec; edit the spec, not this file.
apiVersion: v2
name: jobs
description: "Redis for BullMQ, in namespace queues"
type: application
version: "1.0.0+1f0052a5e358"
appVersion: "8.2.10"
kubeVersion: ">=1.27.0-0"
