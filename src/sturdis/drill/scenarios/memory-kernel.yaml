name: memory-kernel
hypothesis: >-
  Rewrites the append-only file of a server that is at maxmemory. Meanwhile, 40% of the data
  changes. With maxmemory at 60% of the kernel's memory limit, no process is OOM-killed, and the
  rewrite succeeds.
fault: {kind: memory-kernel}
undo: The keys that filled the memory are deleted.
needs: [memory limit, set configuration]
expect:
  lost: none
  figures:
    peak_of_limit: {at_least: 0.5}  # peak memory as a share of the limit
    kernel_kills: {equals: 0}
    failed_rewrites: {equals: 0}
rounds: 1
