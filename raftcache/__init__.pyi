"""The types of what `__init__.py` imports when it is first used; a test holds the two together."""

from raftcache.client import ops as ops
from raftcache.client import when as when
from raftcache.client.async_client import AsyncClient as AsyncClient
from raftcache.client.errors import AmbiguousResult as AmbiguousResult
from raftcache.client.errors import ClientClosed as ClientClosed
from raftcache.client.errors import ConditionFailed as ConditionFailed
from raftcache.client.errors import DeadlineExceeded as DeadlineExceeded
from raftcache.client.ops import Operation as Operation
from raftcache.client.options import Tls as Tls
from raftcache.client.pipelines import AsyncPipeline as AsyncPipeline
from raftcache.client.pipelines import Pipeline as Pipeline
from raftcache.client.results import CasResult as CasResult
from raftcache.client.results import DeleteResult as DeleteResult
from raftcache.client.results import Entry as Entry
from raftcache.client.results import NodeInfo as NodeInfo
from raftcache.client.results import Pong as Pong
from raftcache.client.results import PutResult as PutResult
from raftcache.client.results import ShardInfo as ShardInfo
from raftcache.client.results import ShardMap as ShardMap
from raftcache.client.results import TxnResult as TxnResult
from raftcache.client.sync_client import Client as Client
from raftcache.client.watch import AsyncWatch as AsyncWatch
from raftcache.client.watch import Event as Event
from raftcache.client.watch import Watch as Watch
from raftcache.client.when import Condition as Condition
from raftcache.errors import BatchTooLarge as BatchTooLarge
from raftcache.errors import Compacted as Compacted
from raftcache.errors import ConfigError as ConfigError
from raftcache.errors import Corruption as Corruption
from raftcache.errors import CrossSlot as CrossSlot
from raftcache.errors import IdentityMismatch as IdentityMismatch
from raftcache.errors import InvalidRequest as InvalidRequest
from raftcache.errors import KeyTooLong as KeyTooLong
from raftcache.errors import NamespaceNotFound as NamespaceNotFound
from raftcache.errors import NotLeader as NotLeader
from raftcache.errors import Overloaded as Overloaded
from raftcache.errors import PermissionDenied as PermissionDenied
from raftcache.errors import QuotaExceeded as QuotaExceeded
from raftcache.errors import RaftCacheError as RaftCacheError
from raftcache.errors import StorageFull as StorageFull
from raftcache.errors import Unauthenticated as Unauthenticated
from raftcache.errors import Unavailable as Unavailable
from raftcache.errors import UnsupportedVersion as UnsupportedVersion
from raftcache.errors import ValueTooLarge as ValueTooLarge

__version__: str
