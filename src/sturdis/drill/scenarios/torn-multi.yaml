name: torn-multi
hypothesis: >-
  Truncates the AOF at every byte of its last transaction. The incomplete transaction is removed
  before the server starts, so no later write is lost. Without the startup AOF check, Redis 7.0,
  Redis 8.0 and Valkey 8.1 lose later writes in 71 of 88 cases.
fault: {kind: torn-multi}
undo: Each truncation is made in a temporary copy, which is then deleted.
needs: [data files, restart]
load: null
expect:
  figures:
    cuts: {at_least: 88}  # truncated copies that were tried
    cuts_with_nuls: {at_least: 11}  # cuts followed by zero bytes
    lost: {equals: 0, of: cuts}
    lost_with_nuls: {equals: 0, of: cuts_with_nuls}
rounds: 1
