"""The Raft consensus algorithm as a pure state machine, in the style of etcd-io/raft.

A `Raft` object is one replica of one group. Its caller, the *shell* (`raftcache.shard`), feeds it messages, ticks and
proposals, and takes from it a `Ready`: the entries to persist, the messages to send and the entries to apply. The
package does no I/O, reads no clock and is given its random numbers, so the same input always has the same output.

- `core`: the `Raft` class, with elections, replication, reads, membership changes, leader transfer and snapshots.
- `messages`: log entries, and the messages between replicas.
- `ready`: `Ready`, and the other outputs of the core.
- `log`: the log as the core sees it, with the commit, durable and applied indexes.
- `progress`: the leader's replication state and flow control for each follower.
- `quorum`: majority arithmetic for commits and votes, also in joint configurations.
- `configuration`: membership changes, and the encoding of a configuration.
- `reads`: the queues of linearizable reads that wait for ReadIndex.
- `log_repair`: how replicas with damaged logs refill them from each other while there is no leader.

Two decisions differ from the usual ones:

- A replica that lost its state machine, but not its log, does not campaign, because as a leader it could serve nothing.
  It still votes and acknowledges entries, and asks the leader for a snapshot.
- A damaged log is repaired before the election, not by the new leader. So a leader always has a complete log, and the
  core never deals with holes. The price is that voters which have each lost a different uncommitted entry may need an
  operator.

The golden scripts among the Raft tests show groups at work, message by message.

Deliberate differences from etcd-io/raft:

- A configuration takes effect when it is appended instead of when it is applied (thesis §4.1). A restarted replica
  therefore never uses a long-outdated configuration, and does not need to check for unapplied changes before it
  campaigns.
- A second concurrent change is rejected instead of being turned into an empty entry, so the caller gets an immediate
  and definite error.
- The core never forwards a proposal or silently drops one.
- A candidate requests votes only after its own vote is durable.
- There is no `Advance`. The caller reports each write with `persisted`, and applied entries with `applied_to`.
"""

from raftcache.raft.configuration import (
    ConfigurationChange,
    change_configuration,
    decode_configuration,
    encode_configuration,
    is_joint,
    is_voter,
    leave_joint,
    members_of,
    voters_of,
)
from raftcache.raft.core import Raft, RaftConfig
from raftcache.raft.log import LogReader, RaftLog
from raftcache.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Configuration,
    EntryKind,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    LogEntry,
    Message,
    ReadIndexReply,
    ReadIndexRequest,
    RequestVote,
    SnapshotMeta,
    SnapshotRequest,
    TimeoutNow,
    VoteReply,
)
from raftcache.raft.progress import Inflights, Progress, ProgressState
from raftcache.raft.ready import HardState, RaftRole, ReadState, Ready

__all__ = [
    "AppendEntries",
    "AppendEntriesReply",
    "Configuration",
    "ConfigurationChange",
    "EntryKind",
    "HardState",
    "Heartbeat",
    "HeartbeatReply",
    "Inflights",
    "InstallSnapshot",
    "LogEntry",
    "LogReader",
    "Message",
    "Progress",
    "ProgressState",
    "Raft",
    "RaftConfig",
    "RaftLog",
    "RaftRole",
    "ReadIndexReply",
    "ReadIndexRequest",
    "ReadState",
    "Ready",
    "RequestVote",
    "SnapshotMeta",
    "SnapshotRequest",
    "TimeoutNow",
    "VoteReply",
    "change_configuration",
    "decode_configuration",
    "encode_configuration",
    "is_joint",
    "is_voter",
    "leave_joint",
    "members_of",
    "voters_of",
]
