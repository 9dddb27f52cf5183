"""One read-only folder out of several homes' DataStores: `mount --merged`.

`origins` says which DataStores show, `listing` which names a folder gets out of several, `tree` shows the folders as
`Names`, and `nearest` chooses the home that a film is played from.
"""
