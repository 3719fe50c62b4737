name: memory-full
hypothesis: >-
  Memory is full: adds are refused at once and leave nothing behind, and no acknowledged job is
  lost. Locks are not renewed meanwhile, so jobs may be processed twice. Removing completed jobs
  with BullMQ's `clean` makes room, and adds work again.
fault: {kind: memory-full}
undo: Completed jobs are cleaned, and maxmemory is restored.
needs: [set configuration]
steady: {processed: 100, within: 60} # without completed jobs, cleaning frees nothing
load: {filling: 2000}
observe: 3
expect:
  lost: none
  figures:
    unmet: {equals: 0}
    refused: {at_least: 1}
    refused_there: {equals: 0, of: refused}
    unfreed: {equals: 0}  # rounds in which `clean` freed no memory
rounds: 2
