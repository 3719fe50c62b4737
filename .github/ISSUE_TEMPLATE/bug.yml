name: Bug report
description: A command failed, or its result was wrong.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: Do not report a vulnerability here. Use "Report a vulnerability" on the Security page.
  - type: textarea
    id: problem
    attributes:
      label: What happened?
      description: Include the command without its passwords, and say what you expected.
    validations:
      required: true
  - type: textarea
    id: log
    attributes:
      label: Debug log
      description: |
        Run the command again with `--debug 2> debug.log`, and attach that file or paste it here.
        If the command changes data, add `--dry-run`.

        The `DEBUG` lines contain host names, paths and queue names, but no passwords or job data.
        Other lines can quote a job, so read the file before you share it.
  - type: textarea
    id: environment
    attributes:
      label: Environment
      description: Where does Redis run, which BullMQ version do you use, and how did you install Sturdis?
