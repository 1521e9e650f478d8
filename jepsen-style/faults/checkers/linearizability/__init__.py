"""Checks whether a history is linearizable: whether one order of its operations explains all responses and agrees with
real time.

- `objects`: checks registers and lists from what the clients saw alone.
- `witness`: checks the order that the servers claim by revision and log index.
- `models`: the sequential specifications of register, list, counter and bank.
- `calls`: prepares operations for the search, and prunes those with unknown outcomes.
- `passes`: fast checks that find common violations before any search.
- `search`: the backtracking search for an order.
- `realtime`: pairs each operation with those that ended before it began.
"""
