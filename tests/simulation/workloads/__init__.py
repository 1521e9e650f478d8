"""The clients and operators that use the simulated cluster."""
