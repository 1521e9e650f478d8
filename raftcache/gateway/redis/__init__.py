"""The front that speaks Redis' protocol.

    connection ─ parser ─► client ─► lanes ─► courier ─┬─ one native operation (shortcuts) ─────────► node
     the socket          dispatch,   order    sessions,└─ a job ─► executor at the slot's leader:
                         MULTI       by slot  retries              reads, commands on a view, one `OptimisticCommit`

`command_table` says what a command is; `strings`, `keys`, `transactions` and `server` define the commands; `server` joins the parts.
"""
