"""The GEO commands, which use a sorted set whose scores encode positions on the earth.

- `search`: GEOSEARCH, GEOSEARCHSTORE and the older GEORADIUS commands.
- `positions`: GEOADD, GEOPOS, GEOHASH and GEODIST.
- `geometry`: converts between positions and scores, measures distances, and finds the scores of an area.

Imports point down this list.
"""
