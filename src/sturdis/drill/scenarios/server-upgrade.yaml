name: server-upgrade
hypothesis: >-
  Restarts on a newer server version. Any version that `sturdis up` and `sturdis render` accept
  loads all the existing data. No job is lost, and clients continue as they would after a restart.
fault: {kind: server-upgrade}
undo: The newer server keeps running, or the older one is restarted if it can read the data.
needs: [kill, restart, other server]
expect:
  lost: none
  figures:
    unmet: {equals: 0}
    moved: {at_least: 1}
    not_loaded: {equals: 0}  # the new server did not load the data
rounds: 1
