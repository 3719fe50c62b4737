name: clock-step
hypothesis: >-
  Moves the server's clock forward or back by an hour, then corrects it. No job is lost and no
  delayed job starts early, because BullMQ uses the clients' clocks. After a step back, the server
  stops calling fsync until its clock catches up or appendfsync is set again.
fault: {kind: clock-step, step: 3600}
undo: >-
  The clock is corrected, and appendfsync is set to always and back. Keys that would block BullMQ's
  stalled job check for an hour are deleted.
needs: [preload, set configuration]
expect:
  lost: none
  figures:
    unmet: {equals: 0}
    steps: {at_least: 2}
    fsyncs_stopped_ahead: {equals: 0}  # forward steps that stopped fsyncs
    fsyncs_not_mended: {equals: 0}  # steps after which setting appendfsync did not help
rounds: 2
