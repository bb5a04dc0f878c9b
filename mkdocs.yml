# The manual (`make docs`). docs/manual/assemble.py collects docs/ and the generated pages in docs_dir.
# Use only options that Zensical, the theme's successor, also supports. The theme receives fixes until May 2027.
site_name: kvstore
site_description: A sharded, strongly consistent, Raft-replicated key-value store
docs_dir: build/manual
site_dir: site
use_directory_urls: false
theme:
  name: material
  font: false # nothing is loaded from another host
  icon:
    logo: material/database
  features: [navigation.tabs, navigation.top, navigation.footer, toc.follow, content.code.copy, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: teal
      accent: teal
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal
      accent: teal
      toggle: {icon: material/weather-sunny, name: Light}
extra_css: [site.css]
extra: {generator: false}
plugins: [search]
markdown_extensions:
  - tables
  - attr_list
  - toc: {permalink: true}
  - pymdownx.highlight: {use_pygments: true}
  - pymdownx.superfences
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
nav:
  - Start:
      - index.md
      - tutorial.md
      - installing.md
      - production.md
  - Concepts:
      - concepts.md
      - keyspaces.md
      - comparison.md
      - glossary.md
  - Building applications:
      - client.md
      - http.md
      - other-languages.md
      - etcd.md
      - transactions.md
      - watch.md
      - leases.md
      - recipes.md
      - queues.md
      - workflows.md
      - workflows-schedules.md
      - workflows-forks.md
      - workflows-streams.md
      - workflows-sql.md
      - workflows-reference.md
      - workers.md
      - testing-applications.md
  - Operating:
      - operations.md
      - kubernetes.md
      - security.md
      - verdict.md
      - dashboard.md
      - placement.md
      - upgrades.md
      - backup.md
      - archive.md
      - buckets.md
      - rewind.md
      - import-export.md
      - etcd-migration.md
      - alerts.md
      - failures.md
      - disk-damage.md
      - consistency-check.md
      - disk-snapshots.md
      - recovery.md
      - standby.md
  - Reference:
      - limits.md
      - configuration.md
      - commands.md
      - client-reference.md
      - http-reference.md
      - metrics.md
      - protocol.md
      - benchmarks.md
      - changes.md
      - Internals:
          - architecture.md
          - state.md
          - storage.md
          - backup-format.md
          - peers.md
          - gossip.md
          - fault-testing.md
          - contributing.md
