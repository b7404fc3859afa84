"""Hooks that let a usually idle feature run in the driver's loop without the driver depending on it.

The driver calls the core, then notifies its plugins. An inactive plugin adds no cost to a write. It receives
only the infrequent events, from which it can decide to activate itself:

    on_tick, after_tick, on_restored, fail_all    always
    on_ready                                      if it has `soft_state`, `membership` or `acks`

The plugins are the ack policy and leader-only acknowledgements (raft.semisync), and in raft/runtime the
comparison of states (state_check.py), the sampling of writes (write_times.py), the installation of
snapshots and the compaction of the log.
"""

from raft.core.ready import Ready
from raft.core.types import LogIndex


class Plugin:
    """The hooks of a turn in call order, followed by the hooks between turns. All default to no-ops."""

    is_active = True
    """Whether the plugin also receives the frequent events. Change it with `Plugins.set_active`."""

    def on_tick(self) -> None:
        """Called after each tick of the core."""

    def feed(self) -> None:
        """Called when the log can take proposals."""

    def on_ready(self, ready: Ready) -> None:
        """Called before the driver carries out `ready`."""

    def on_applied(self, index: LogIndex) -> None:
        """Called when the state machine has reached `index`."""

    def end_turn(self) -> None:
        """Called in each turn, after its entries were applied."""

    def on_restored(self, index: LogIndex) -> None:
        """Called when a snapshot at `index` has replaced the state."""

    def after_tick(self, now_s: float) -> None:
        """Called after the turn of each tick, for deadlines and other periodic work."""

    def fail_all(self, fault: BaseException | None) -> None:
        """Fail all pending calls, because the node has stopped. `fault` is the fatal error, if any."""


class Plugins:
    """A driver's plugins, called in registration order."""

    def __init__(self) -> None:
        self.all: tuple[Plugin, ...] = ()
        self.active: tuple[Plugin, ...] = ()

    def add(self, plugin: Plugin) -> None:
        self.all += (plugin,)
        self._refresh()

    def set_active(self, plugin: Plugin, is_active: bool) -> None:
        if is_active != plugin.is_active:
            plugin.is_active = is_active
            self._refresh()

    def _refresh(self) -> None:
        self.active = tuple(plugin for plugin in self.all if plugin.is_active)
