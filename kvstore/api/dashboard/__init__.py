"""The page at `/` of every node: the whole cluster, live. docs/dashboard.md says what is on it.

Read first: `page.py` (the answer and its Content-Security-Policy), `page.html`, `feed.js` (what arrives, and what is
made of it), `page.js` (what keys and buttons do). What it shows comes from `GET /v1/events` (kvstore/api/dashboard/events.py)
and, for the key browser, from the REST API.

Invariant: the page is one answer: styles and scripts are in it, and it asks no other host for anything.
Invariant: nothing of what arrives is ever parsed as HTML; every text is put in as text.
"""
