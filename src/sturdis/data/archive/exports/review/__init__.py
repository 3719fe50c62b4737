"""Reports to the ledger what export mode has observed, and stores the losses that it finds.

run.py takes these steps:

1. period.py enters an export, and open_losses.py the jobs that were already lost by then.
   For a status, screening.py leaves out the jobs that the server still has.
2. period.py replays the journal, with the restores that restores.py finds at their places in it.
3. census.py marks the jobs that a later export or the live server has.
4. proofs.py adds the deletions that counters prove, and evictions.py finds damaged jobs.
5. recording.py stores each group of missing jobs, so that it can be restored later.

The code uses the terms of the stored formats:

- The journal is the log of job changes since an export.
- A gap is a hole in the journal.
- An accident is a bulk deletion, such as a flush or a drain.
"""
