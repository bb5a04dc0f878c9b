"""The REST endpoints and their OpenAPI description.

Read first: kv (one request from start to finish), arguments (parsing), problems (errors), fast_path.

Invariant: nothing is proposed until the whole request is validated.
Invariant: kv and fast_path return identical responses. When a response in kv changes, update rendered too.
"""
