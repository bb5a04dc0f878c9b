"""The manual as a site: docs/ as it is, and pages that are made from the code (`make docs`).

assemble puts all sources into one folder, for mkdocs.yml; configuration, commands, http_reference and client_reference
each make one page. What is made is never checked in, so it can't be out of date.

Invariant: nothing of the site is loaded from another host.
"""
