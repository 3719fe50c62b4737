name: torn-multi
hypothesis: >-
  An append-only file that is cut at any byte of its last transaction is cut back to its last
  complete unit before a server starts: no later write is lost. Without the guard, Redis 7.0 and
  8.0 and Valkey 8.1 lose later writes after 71 of 88 such cuts.
fault: {kind: torn-multi}
undo: Each cut is made in a copy, which is removed.
needs: [data files, restart]
load: null
expect:
  figures:
    cuts: {at_least: 88}  # truncated copies that were tried
    cuts_with_nuls: {at_least: 11}  # cuts followed by zero bytes
    lost: {equals: 0, of: cuts}
    lost_with_nuls: {equals: 0, of: cuts_with_nuls}
rounds: 1
