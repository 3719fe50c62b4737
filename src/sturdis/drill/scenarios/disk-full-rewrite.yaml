name: disk-full-rewrite
hypothesis: >-
  Fills the disk during an AOF rewrite. The rewrite fails without leaving files behind, and killing
  the server afterward loses nothing. The next rewrite succeeds once there is space. The old files
  stay valid unless a write was also cut short. In that case the startup AOF check rejects them,
  and `sturdis repair` fixes them.
fault: {kind: disk-full-rewrite, size: 24, ballast: 2}
undo: Disk space is freed. The server is restarted and rewrites its append-only file.
needs: [kill, restart, small disk]
expect:
  lost: window
  figures:
    unmet: {equals: 0}
    reads_refused: {equals: 0}
    temporary_files_left: {equals: 0}
    rewrites_refused: {equals: 0}
rounds: 2
