"""The live cluster dashboard, served at `/` (docs/dashboard.md).

Read first: page.py (the response and its Content-Security-Policy), events.py (the data feed), feed.js (client state),
page.js (navigation). The key browser uses the REST API.

Invariant: the page is a single response with inline styles and scripts, and contacts no other host.
Invariant: the scripts judge nothing. The node sends the verdict, and what it means for each node and shard (standing).
Invariant: data is always inserted as text, never parsed as HTML.
"""
