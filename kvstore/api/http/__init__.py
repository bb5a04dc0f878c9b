"""What every HTTP front end shares: listening, connections and their limits, request bodies, encodings and errors.

Read first: server, connection.
"""
