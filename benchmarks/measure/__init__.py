"""Starts the systems that are compared, and measures what a load costs them."""
