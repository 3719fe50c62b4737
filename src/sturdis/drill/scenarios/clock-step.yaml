name: clock-step
hypothesis: >-
  The server's clock jumps by an hour, ahead or back, and later returns: no job is lost, and no
  delayed job starts early, because BullMQ uses its clients' clocks. After a step back the server
  stops fsyncing until its clock has caught up, unless appendfsync is set again.
fault: {kind: clock-step, step: 3600}
undo: >-
  The clock is corrected; appendfsync is set to always and back, and keys are removed that would
  keep BullMQ from looking for stalled jobs for an hour.
needs: [preload, set configuration]
expect:
  lost: none
  figures:
    unmet: {equals: 0}
    steps: {at_least: 2}
    fsyncs_stopped_ahead: {equals: 0}  # forward steps that stopped fsyncs
    fsyncs_not_mended: {equals: 0}  # steps after which setting appendfsync did not help
rounds: 2
