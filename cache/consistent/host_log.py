"""`HostLog`: the consistent structures of one host for one event loop, without a member."""

from __future__ import annotations

from pathlib import Path

from cache.cluster.config import ClusterConfig
from cache.cluster.config.siblings import Siblings
from cache.cluster.raft.status import GroupInfo
from cache.consistent.earlier_log import claim_host_log
from cache.consistent.host_group import HostGroup
from cache.consistent.loop_groups import LoopGroups
from cache.errors import ConfigError
from cache.runtime.clock import SystemClock
from cache.runtime.system.users import make_folders
from cache.store.private import private_runtime_folder, require_restored, state_folder


class HostLog(LoopGroups[HostGroup]):
    """The groups of the shared log.

    Args:
        config: the settings of the siblings.
        root: the folder in which the host's store lies.
    """

    def __init__(self, config: ClusterConfig, root: Path) -> None:
        siblings = config.discovery
        assert isinstance(siblings, Siblings), "only siblings share a store"
        self._folder = _made_folder(siblings, config.data_dir)

        def claim() -> None:
            require_restored(self._folder)
            claim_host_log(self._folder, root, siblings, config.data_dir)

        super().__init__(config, SystemClock(), claim)

    def _make_group(self, name: str) -> HostGroup:
        return HostGroup(
            name,
            self._folder,
            ttl=self.config.consistent.session_ttl,
            timeout=self.config.operation_timeout,
            clock=self._clock,
            scope=self._scope,
            guard=self._guard,
        )

    def _info(self) -> dict[str, GroupInfo]:
        return {name: group.info() for name, group in self._groups.items()}

    async def _give_up(self, group: str, uuid: str, assume_dead: bool) -> None:
        await self._groups[group].give_up(uuid)


def folder_of(siblings: Siblings, data_dir: str | None) -> Path:
    """Return the log's folder: the one that the user has chosen, or else one that outlasts a reboot."""
    is_chosen = data_dir or siblings.directory or private_runtime_folder()
    return siblings.log_folder(data_dir if is_chosen else str(state_folder()))


def _made_folder(siblings: Siblings, data_dir: str | None) -> Path:
    if (folder := folder_of(siblings, data_dir)) == siblings.log_folder(data_dir):
        return folder
    try:
        make_folders(folder.parent)
    except OSError as error:
        raise ConfigError(
            f"cannot keep consistent structures in {folder} ({error.strerror}); add"
            " ?data_dir=/var/lib/… to the URL"
        ) from None
    return folder
