"""Tests of the web console's JSON API."""
