"""Serves CLIENT TRACKING: it tells Redis clients when keys change of which they may have cached copies.

    watches ──► DatabaseFeed ──► Tracker ──► TrackingClient ──► the client, or the one that it redirects to
                                    │
                              TrackingTable

Redis clients acknowledge no invalidation, so their caches are not linearizable, and no writer waits for them. A needless
invalidation is always allowed, and a missing one never is. Where changes may have been missed, clients get the *null
invalidation*, which tells them to drop all copies.

- `tracker`: decides who is told of which change. Start here.
- `feed`: follows the changes of one database, and reports every gap in them.
- `table`: records which clients have read which keys, and when those keys expire.
- `client`: the options of one tracking client, and the delivery of its invalidations.
"""
