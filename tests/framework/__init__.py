"""What the tests share: clusters, fakes, models and clients."""
