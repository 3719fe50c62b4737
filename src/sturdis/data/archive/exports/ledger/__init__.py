"""Finds lost jobs in export mode.

The invariant: a job is lost if it was added, did not finish, was not removed by the application,
and is not on the server. If missed events make this unclear, the job is kept and flagged as
uncertain.

bulk_deletions.py runs these steps:

1. job_table.py loads the last export, and replays the journal on top of it.
2. repeat_losses.py and marked_jobs.py add restored and requeued jobs that no export contains yet.
3. evidence.py marks the jobs that the server still has, and partial.py those that are damaged.
   After a restart, restarts.py works out which jobs of Bull the server came back with.
   mistaken_identity.py undoes the events that turn out to belong to another job.
4. classify.py groups the other jobs by cause, using the rules in verdicts.py.
5. recording.py stores each group, so that it can be restored later.

The code uses the terms of the stored formats:

- The journal is the log of job changes since an export.
- A gap is a point at which events are missing. It is blind if jobs may have run during it.
- An accident is a bulk deletion, such as a flush or a drain.
- A mark is the note that a restore leaves on the server for each job.

The design is in docs/decisions/archive.md#the-journal.
"""
