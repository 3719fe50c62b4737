# The documentation site. Build it with `make site`, which converts docs/ and then runs Zensical.
site_name: Sturdis
site_description: Check, monitor, back up and run Redis for BullMQ.

# The site also works when opened from disk. scripts/build_site.py writes the polyfill. Its name must
# contain "iframe-worker", or Zensical adds a polyfill from a CDN.
plugins: [offline, search]
extra:
  homepage: index.html
  polyfills: [assets/no-iframe-worker.js]

# The site loads nothing from other hosts. So there are no web fonts, and there is no repo_url,
# which would make every page call GitHub's API.
theme:
  font: false
  features:
    - content.code.copy
    - navigation.footer
    - navigation.tabs
    - navigation.top
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: { icon: lucide/moon, name: Switch to dark mode }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: { icon: lucide/sun, name: Switch to light mode }

markdown_extensions:
  - attr_list
  - sane_lists
  - tables
  - toc: { permalink: true }
  - pymdownx.highlight
  - pymdownx.superfences

nav:
  - Get started:
      - Overview: README.md
      - install.md
      - tutorial.md
      - protect.md
      - platforms.md
      - upgrading.md
      - Changelog: repository/CHANGELOG.md
      - uninstall.md
  - Guides:
      - connecting.md
      - check-your-redis.md
      - stuck-jobs.md
      - failed-jobs.md
      - history.md
      - jobs-are-gone.md
      - watch.md
      - backup.md
      - encryption.md
      - managed.md
      - ci.md
      - workers.md
      - queues.md
      - queue-repair.md
      - export.md
      - board.md
      - debug.md
  - Run your own Redis:
      - local.md
      - compose.md
      - kubernetes.md
      - takeover.md
      - helm.md
      - move-or-scale.md
      - migrate.md
      - failures.md
      - operations.md
      - repair.md
      - drills.md
  - How it works:
      - how-backups-work.md
      - supported.md
      - drill-record.md
      - security.md
  - Reference:
      - commands.md
      - environment.md
      - spec.md
      - targets.md
      - checks.md
      - findings.md
      - logs.md
      - watch-reference.md
      - backup-reference.md
      - restore.md
      - archive-format.md
      - exit-codes.md
      - metrics.md
      - library.md
  - Contributing:
      - Development: repository/CONTRIBUTING.md
      - architecture.md
      - Design decisions:
          - Overview: decisions/README.md
          - decisions/program.md
          - decisions/spec.md
          - decisions/servers.md
          - decisions/persistence.md
          - decisions/archive.md
          - decisions/repair.md
          - decisions/supervision.md
          - decisions/sentinel.md
          - decisions/proxy.md
          - decisions/clients.md
          - decisions/monitoring.md
          - decisions/checks.md
          - decisions/kubernetes.md
          - decisions/logs.md
          - decisions/queues.md
          - decisions/migrate.md
          - decisions/drills.md
          - decisions/tests.md
      - benchmarks.md
      - cluster-tier.md
      - releasing.md
