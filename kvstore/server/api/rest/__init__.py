"""The handlers of the REST API, one module per subject, and the schemas of its documents. api/routes lists the routes.

Read first: kv (one request from start to finish), arguments (parsing), call (execution), fast_path.

Invariant: nothing is proposed until the whole request is validated.
Invariant: kv and fast_path return identical responses. When a response in kv changes, update http/rendered too.
"""
