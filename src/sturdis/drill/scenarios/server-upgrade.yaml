name: server-upgrade
hypothesis: >-
  A newer server that `up` and `render` accept loads all data of the older one: nothing is lost,
  and clients continue as after a restart.
fault: {kind: server-upgrade}
undo: The newer server stays, or the older one returns if it can read the data.
needs: [kill, restart, other server]
expect:
  lost: none
  figures:
    unmet: {equals: 0}
    moved: {at_least: 1}
    not_loaded: {equals: 0}  # the new server did not load the data
rounds: 1
