name: memory-kernel
hypothesis: >-
  A server filled to its maxmemory, 60 % of its kernel limit, rewrites its append-only file while
  two fifths of its data changes: the kernel kills nothing, and the rewrite succeeds.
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
