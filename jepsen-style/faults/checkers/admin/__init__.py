"""Checkers of what an administrator's commands mean for clients.

- `databases`: a flush or drop deletes every key, a conversion changes none, and a backup has them all.
- `access`: users get what their roles allow, and nothing else.
"""
