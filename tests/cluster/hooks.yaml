# What drills may do to the nodes of `make cluster`: docs/drills.md#in-a-cluster.
kill: [./hand, kill, "{container-id}"]
node-crash: [./hand, fail, "{node}"]
node-return: [./hand, power-on, "{node}"]
partition: [./hand, partition, "{pod-uid}"]
partition-end: [./hand, heal, "{pod-uid}"]
images:
  python: cluster.test/bullmq-python:1
  node: cluster.test/bullmq-node:1
