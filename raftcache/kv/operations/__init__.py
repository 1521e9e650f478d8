"""The operations of the data model, and their results. To add one: a file here, and a line in the list at the end of this one.

operation.py      what each operation says of itself: limits, accesses, costs, effect, bytes
conditions.py     comparisons, which writes and transactions may depend on
...               the operations
"""

from raftcache.kv.layout import DEFAULT_NAMESPACE, SYSTEM_NAMESPACE
from raftcache.kv.lifetime import TtlKind
from raftcache.kv.operations.append import Append
from raftcache.kv.operations.census import Census, CountKeys, ListKeys
from raftcache.kv.operations.commit import Commit, Removal
from raftcache.kv.operations.compare_and_swap import CompareAndSwap
from raftcache.kv.operations.conditions import Comparison, Condition, ConditionKind
from raftcache.kv.operations.delete import Delete
from raftcache.kv.operations.evict import Evict
from raftcache.kv.operations.get import Get
from raftcache.kv.operations.increment import Increment
from raftcache.kv.operations.lease import (
    GetLease,
    GrantLease,
    KeepAlive,
    LeaseOperation,
    Lock,
    ObserveLock,
    RevokeLease,
)
from raftcache.kv.operations.namespaces import Purge, SetNamespaces
from raftcache.kv.operations.operation import Access, Command, KeyOperation, Operation, list_operations
from raftcache.kv.operations.put import Put, PutMany
from raftcache.kv.operations.ranges import DeleteMany, PickKey
from raftcache.kv.operations.restore import Restore
from raftcache.kv.operations.scan import Scan
from raftcache.kv.operations.system import CloseSession, OpenSession, SetOwnership
from raftcache.kv.operations.touch import TimeToLive, Touch
from raftcache.kv.operations.transaction import Transaction
from raftcache.kv.operations.upkeep import Expire, KeyUpkeep, Renew
from raftcache.kv.results import (
    Failure,
    GetResult,
    IncrementResult,
    KeyEntry,
    PutManyResult,
    Result,
    ScanResult,
    SessionResult,
    TransactionResult,
    WriteResult,
    result_bytes,
    value_bytes,
)
from raftcache.kv.sessions import SessionStamp

__all__ = [
    "DEFAULT_NAMESPACE",
    "SYSTEM_NAMESPACE",
    "Access",
    "Append",
    "Census",
    "CloseSession",
    "Command",
    "Commit",
    "CompareAndSwap",
    "Comparison",
    "Condition",
    "ConditionKind",
    "CountKeys",
    "Delete",
    "DeleteMany",
    "Evict",
    "Expire",
    "Failure",
    "Get",
    "GetLease",
    "GetResult",
    "GrantLease",
    "Increment",
    "IncrementResult",
    "KeepAlive",
    "KeyEntry",
    "KeyOperation",
    "KeyUpkeep",
    "LeaseOperation",
    "ListKeys",
    "Lock",
    "ObserveLock",
    "OpenSession",
    "Operation",
    "PickKey",
    "Purge",
    "Put",
    "PutMany",
    "PutManyResult",
    "Removal",
    "Renew",
    "Restore",
    "Result",
    "RevokeLease",
    "Scan",
    "ScanResult",
    "SessionResult",
    "SessionStamp",
    "SetNamespaces",
    "SetOwnership",
    "TimeToLive",
    "Touch",
    "Transaction",
    "TransactionResult",
    "TtlKind",
    "WriteResult",
    "result_bytes",
    "value_bytes",
]

# By the number that stands for each in logs and between nodes. A number is never reused.
list_operations(
    {
        1: Put,
        2: Delete,
        3: CompareAndSwap,
        4: Increment,
        5: Transaction,
        6: OpenSession,
        7: CloseSession,
        8: SetOwnership,
        9: PutMany,
        10: Touch,
        11: Append,
        12: Expire,
        13: Renew,
        16: Get,
        17: Scan,
        18: TimeToLive,
        25: GrantLease,
        26: KeepAlive,
        27: RevokeLease,
        28: GetLease,
        29: Lock,
        30: ObserveLock,
        35: SetNamespaces,
        36: Purge,
        40: Evict,
        45: DeleteMany,
        46: PickKey,
        59: Restore,
        65: Commit,
        66: CountKeys,
        67: ListKeys,
        68: Removal,
    }
)
