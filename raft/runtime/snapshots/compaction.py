"""Decides when the log is compacted, and how far.

Only entries that the state machine has flushed may be dropped, and entries after an outgoing snapshot are
kept. If the state machine does not support snapshots, the whole log is kept for members that fall far behind.

Otherwise two limits apply. Beyond `log_bytes_min`, only entries that a member may still need are kept. Beyond
`log_bytes_max`, those are dropped too. The leader knows what each member needs. A follower may become the
leader, so it keeps everything while any member is disconnected. A sole voter also keeps everything, because
only its log can rebuild a corrupt state.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from raft.common.plugins import Plugin
from raft.core.errors import RaftError
from raft.core.ready import LongLog
from raft.core.types import LogIndex
from raft.runtime.applier import Applier
from raft.runtime.config import NodeConfig
from raft.runtime.log_writer import LogWriter
from raft.runtime.parts import Parts
from raft.runtime.snapshots.sender import Pin
from raft.runtime.snapshots.snapshots import Snapshots
from raft.runtime.state_machine import has_checkpoints

REPLAY_BYTES_MAX: Final = 16 * 1024 * 1024
"""The longest log that an empty member replays. Beyond that it gets a checkpoint."""
CHECK_INTERVAL_S: Final = 1.0
"""The interval of periodic compaction. Flushes also trigger it, but members catch up between flushes too."""


class LogCompaction(Plugin):
    """The plugin that triggers flushes and compactions. `failed` is called with a fatal error."""

    is_active = False

    def __init__(
        self,
        config: NodeConfig,
        parts: Parts,
        writer: LogWriter,
        applier: Applier,
        snapshots: Snapshots | None,
        failed: Callable[[BaseException], None],
    ) -> None:
        self._configured_bytes_max = self._bytes_max = config.log_bytes_max
        self._configured_bytes_min = config.log_bytes_min
        self._parts = parts
        self._writer = writer
        self._applier = applier
        self._snapshots = snapshots
        self._failed = failed
        self._is_stopped = False
        self._next_check_s = 0.0

    @property
    def _bytes_min(self) -> int:
        return min(self._configured_bytes_min or self._bytes_max, self._bytes_max)

    def start(self) -> None:
        """Flush the state found at startup, if that allows an oversized log to be compacted."""
        applied_index = self._parts.core.view.applied_index
        if self._snapshots is not None and self._parts.log.compactable_index(applied_index, self._bytes_min):
            self._flush()

    def stop(self) -> None:
        self._is_stopped = True

    def compact(self) -> None:
        """Begin a compaction if the log is longer than its limit."""
        self._compact_to_size(self._bytes_max)

    def after_tick(self, now_s: float) -> None:
        """Report a long log to the core, and drop entries kept for members that have caught up."""
        if now_s < self._next_check_s or self._snapshots is None or self._snapshots.installer.is_busy:
            return
        self._next_check_s = now_s + CHECK_INTERVAL_S
        size_bytes = sum(segment.bytes for segment in self._parts.log.segments())
        if size_bytes > REPLAY_BYTES_MAX and has_checkpoints(self._parts.machine):
            self._parts.core.report(LongLog())
        if self._bytes_min < min(size_bytes, self._bytes_max):
            self.compact()

    def on_compacted(self) -> None:
        """Publish the shorter log to the core, now that the log writer has dropped the entries."""
        if self._is_stopped:
            return
        try:
            self._parts.log.publish_compaction()
        except Exception as error:
            self._failed(error)

    def compact_through(self, index: LogIndex) -> None:
        """Start the remaining steps to drop entries up to `index`: seal their segment, flush the state
        machine, and compact. The caller repeats this until the entries are gone."""
        if self._snapshots is None or self._snapshots.installer.is_busy or self._is_stopped:
            return
        core = self._parts.core.view
        self._snapshots.sender.unpin_delivered()
        self._writer.seal(index, min(core.applied_index, core.stable_index))
        self._compact_to_size(0)
        if self._applier.flushed_index < core.applied_index:
            self._flush()

    def keep(self, bytes_max: int) -> None:
        is_less = bytes_max < self._bytes_max
        self._bytes_max = bytes_max
        if is_less and not self._is_stopped:
            self._flush()  # the log is then compacted up to the flushed index

    def _compact_to_size(self, bytes_max: int) -> None:
        if self._snapshots is None or self._is_stopped:
            return
        flushed_index, past_terms = self._applier.flushed_index, self._parts.directory.terms
        pin = self._snapshots.sender.pin or Pin(flushed_index, 0)
        # If writes during a transfer exceed the snapshot's size, the member cannot catch up anyway.
        is_short_of_space = self._bytes_max < self._configured_bytes_max
        pinned_bytes_max = 2 * self._bytes_max + (0 if is_short_of_space else pin.sent_bytes)
        save_terms = partial(past_terms.record, past_terms.through(flushed_index, self._parts.log))
        limits = [
            (min(flushed_index, pin.after_index, self._unneeded_index()), self._bytes_min),
            (min(flushed_index, pin.after_index), bytes_max),
            (flushed_index, pinned_bytes_max),
        ]
        self._writer.maybe_compact(limits, save_terms)

    def _unneeded_index(self) -> LogIndex:
        """Return the highest index that no member is known to need."""
        core = self._parts.core.view
        membership = core.membership.effective
        absent = set(membership.members) - self._parts.transport.connected() - {core.node_id}
        if absent or len(membership.voters) == 1:
            return 0
        return min((peer.match_index for peer in core.status().peers), default=core.commit_index)

    def _flush(self) -> None:
        try:
            self._applier.flush()
        except RaftError as error:
            self._failed(error)
