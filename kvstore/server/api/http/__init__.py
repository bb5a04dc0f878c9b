"""What every HTTP front end shares: listening, connections and their limits, request bodies, encodings and errors.

Read first: server, connection.

Invariant: this package imports no front end. They reach it through `server.FrontEnd` and `connection.FastPath`.
"""
