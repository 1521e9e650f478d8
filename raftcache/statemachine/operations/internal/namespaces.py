"""`SetNamespaces` sets a shard's namespaces, and `Purge` removes keys of a dropped one. Clients can send neither."""

from dataclasses import dataclass

from raftcache.config.settings import LimitsSection
from raftcache.errors import InvalidRequest
from raftcache.formats.struct_format import U32
from raftcache.model.ids import Revision, Slot, Term
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE, data_prefix
from raftcache.statemachine.model.limits import MAINTENANCE_RECORD_BYTES_MAX
from raftcache.statemachine.model.slots import SHARD_WIDE
from raftcache.statemachine.operations.internal.maintenance import MaintenanceOperation
from raftcache.statemachine.operations.internal.system import SystemOperation
from raftcache.statemachine.operations.operation import REQUEST_OVERHEAD_BYTES, check_internal
from raftcache.statemachine.tables.changes import ChangeKind
from raftcache.statemachine.tables.keys import RECORD_WORK_BYTES, KeyTable
from raftcache.statemachine.tables.namespace_table import NamespaceTable
from raftcache.statemachine.tables.namespaces import DEFAULT_NAME, QuotaAllocation


@dataclass(slots=True)
class SetNamespaces(SystemOperation):
    """Replaces the shard's namespaces and quota shares. Its `InternalResult` fails if the command is out of date."""

    allocation: QuotaAllocation

    def execute(self, namespaces: NamespaceTable) -> bool:
        """Adopts `allocation` only if it is the next version after the shard's current one, and returns whether it did.
        An older version would bring dropped namespaces back.
        """
        new, old = self.allocation, namespaces.allocation
        if new.stamp[0] < old.stamp[0] or new.stamp[1] != old.stamp[1] + 1 or new.epoch < old.epoch:
            return False
        namespaces.adopt(new)
        return True

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        check_internal(self, internal=internal)
        if all(share.namespace.name != DEFAULT_NAME for share in self.allocation.shares):
            raise InvalidRequest("the namespaces of a shard include the default one")
        return SHARD_WIDE

    def request_bytes(self) -> int:
        return REQUEST_OVERHEAD_BYTES * (1 + 2 * len(self.allocation.shares))


@dataclass(slots=True)
class Purge(MaintenanceOperation):
    """A command of the leader that removes `keys` at one revision, provided that their namespace was dropped."""

    term: Term
    keys: list[bytes]
    namespace: U32 = DEFAULT_NAMESPACE

    def execute(self, table: KeyTable) -> None:
        if table.namespaces.is_dropped(self.namespace):
            _purge(table, self.keys, self.namespace)


def _purge(table: KeyTable, keys: list[bytes], namespace: int) -> None:
    """Removes those of the stored `keys` that have a record, at one new revision, and reads each record only once.
    It stops when the records add up to `MAINTENANCE_RECORD_BYTES_MAX` or more.
    """
    prefix, size, revision = data_prefix(namespace), 0, Revision(table.revision + 1)
    for key in keys:
        if size >= MAINTENANCE_RECORD_BYTES_MAX:
            break
        record_key = prefix + key
        old = table.verified_record(record_key)
        table.work_bytes += RECORD_WORK_BYTES
        if old is not None:
            table.revision, size = revision, size + len(old)
            table.remove(ChangeKind.DELETED, namespace, key, record_key, old)
