"""The cluster settings that a restore takes from a backup, and its advice on the number of shards."""

from typing import cast
from unittest.mock import Mock

import pytest

from raftcache.backup.restore import _restore_settings, _warn_of_few_shards
from raftcache.catalog.settings import ClusterSettings, with_changed_setting
from raftcache.storage.backup.manifest import BackupManifest
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.reporter import Reporter


def test_every_setting_of_release_0_3_0_is_restored() -> None:
    """A backup holds the settings under the names of the release that saved it, and two have been renamed since."""
    saved = {
        "read-leases": "on",
        "heal": "off",
        "heal.after": "1s",
        "heal.limit": "1%",
        "balance": "off",
        "balance.leaders": "off",
        "balance.after": "2s",
        "balance.pin": "3s",
        "ops.moves-max": "4",
        "ops.bytes-per-second": "1MiB",
    }
    admin, settings = Mock(), ClusterSettings()
    _restore_settings(
        cast("AdminClient", admin), BackupManifest(id=1, cluster=1, settings=saved, started_ms=0), Reporter()
    )
    for call in admin.call_with_retries.call_args_list:
        settings = with_changed_setting(settings, name=call.args[0].name, value=call.args[0].value)
    expected = ClusterSettings(
        read_leases=True,
        heal=False,
        heal_after_ms=1000,
        heal_limit_percent=1,
        balance=False,
        balance_leaders=False,
        balance_after_ms=2000,
        balance_pin_ms=3000,
        jobs_moves_max=4,
        jobs_bytes_per_second=1 << 20,
    )
    assert expected == settings


@pytest.mark.parametrize(
    ("shards", "settings", "warns"), [(1, {}, True), (3, {}, False), (1, {"split.size": "8GiB"}, False)]
)
def test_restore_into_too_few_shards_warns(
    capsys: pytest.CaptureFixture[str], shards: int, settings: dict[str, str], warns: bool
) -> None:
    """Five shards of 1 GiB cause a warning only if the new shards would exceed the backup's `split.size`."""
    saved = dict.fromkeys(range(5), Mock(parts=[Mock(plain_bytes=1 << 30)]))
    _warn_of_few_shards(
        BackupManifest(id=1, cluster=1, settings=settings, started_ms=0, shards=saved), shards, Reporter()
    )
    assert warns == ("--shards 5" in capsys.readouterr().err)
