# The manual (`make docs`). Its sources are put together by manual/assemble.py: docs/, and pages made from the code.
# Kept plain on purpose: nothing but what Zensical, the theme's successor, takes from this very file as well. The theme
# itself gets corrections until May 2027.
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
      - installing.md
      - tutorial.md
      - concepts.md
      - faq.md
      - glossary.md
      - changes.md
  - Run:
      - operations.md
      - failures.md
      - upgrades.md
      - import-export.md
      - backup.md
      - consistency-check.md
      - recovery.md
      - placement.md
      - dashboard.md
      - metrics.md
  - Reference:
      - configuration.md
      - commands.md
      - client.md
      - client-reference.md
      - http.md
      - http-reference.md
      - protocol.md
  - Inside:
      - architecture.md
      - state.md
      - storage.md
      - hibernation.md
      - peers.md
      - gossip.md
      - contributing.md
  - Proof:
      - testing.md
      - benchmarks.md
