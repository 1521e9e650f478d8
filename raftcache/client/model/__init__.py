"""The values of the client's API: operations, conditions, results, errors and options."""
