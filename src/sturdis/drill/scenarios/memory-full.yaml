name: memory-full
hypothesis: >-
  Fills the server's memory. New jobs are rejected immediately without leaving partial data, and no
  acknowledged job is lost. Locks cannot be renewed, so jobs may be processed twice. Removing
  completed jobs with BullMQ's `clean` frees memory, and jobs can be added again.
fault: {kind: memory-full}
undo: Completed jobs are removed, and maxmemory is restored.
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
