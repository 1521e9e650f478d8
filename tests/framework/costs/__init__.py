"""The costliest requests, and nodes that measure what a request costs them."""
