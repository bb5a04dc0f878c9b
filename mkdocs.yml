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
  - Guides:
      - index.md
      - installing.md
      - tutorial.md
      - concepts.md
      - client.md
      - watch.md
      - transactions.md
      - leases.md
      - recipes.md
      - queues.md
      - workflows.md
      - testing-applications.md
      - etcd.md
      - operations.md
      - alerts.md
      - limits.md
      - security.md
      - dashboard.md
      - failures.md
      - upgrades.md
      - import-export.md
      - backup.md
      - keyspaces.md
      - consistency-check.md
      - recovery.md
  - Reference:
      - configuration.md
      - commands.md
      - client-reference.md
      - http.md
      - http-reference.md
      - protocol.md
      - metrics.md
      - benchmarks.md
      - glossary.md
      - changes.md
  - Internals:
      - architecture.md
      - state.md
      - storage.md
      - placement.md
      - peers.md
      - gossip.md
      - fault-testing.md
      - contributing.md
