"""Private keys on disk."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from wgmap.errors import ConfigError
from wgmap.wg import keyfile
from wgmap.wg.keys import PrivateKey


def test_a_key_file_is_created_once_with_mode_0600(tmp_path: Path) -> None:
    path = tmp_path / "data.key"
    key = keyfile.load_or_create(path)
    assert path.stat().st_mode & 0o777 == 0o600
    assert keyfile.load_or_create(path).reveal() == key.reveal() == keyfile.load(path).reveal()
    assert list(tmp_path.iterdir()) == [path]


def test_concurrent_creators_of_a_key_file_get_the_same_key(tmp_path: Path) -> None:
    path = tmp_path / "key"
    with ThreadPoolExecutor(8) as pool:
        keys = list(pool.map(lambda _: keyfile.load_or_create(path).reveal(), range(16)))
    assert len(set(keys)) == 1
    assert list(tmp_path.iterdir()) == [path]


def test_a_key_file_that_other_users_can_read_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "key"
    keyfile.load_or_create(path)
    path.chmod(0o640)
    with pytest.raises(ConfigError, match=r"key: mode 0640 .*chmod 600"):
        keyfile.load_or_create(path)


def test_an_invalid_key_file_is_rejected_without_revealing_its_content(tmp_path: Path) -> None:
    path = tmp_path / "key"
    path.write_text("SECRET-BUT-NOT-A-KEY")
    path.chmod(0o600)
    with pytest.raises(ConfigError) as caught:
        keyfile.load(path)
    assert "SECRET" not in str(caught.value)
    path.write_bytes(b"\xff\xfe")
    with pytest.raises(ConfigError, match="44 characters"):
        keyfile.load(path)


def test_the_error_for_a_missing_key_file_or_directory_names_the_cause(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="none: No such file"):
        keyfile.load(tmp_path / "none")
    with pytest.raises(ConfigError, match="cannot make a key: No such file"):
        keyfile.load_or_create(tmp_path / "no" / "folder")


def test_a_directory_in_place_of_the_key_file_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="directory"):
        keyfile.load(tmp_path)


def test_a_key_file_in_the_format_of_wg_genkey_is_loaded(tmp_path: Path) -> None:
    path = tmp_path / "key"
    key = PrivateKey.generate()
    path.write_text(key.encode() + "\n")
    path.chmod(0o600)
    assert keyfile.load(path).public == key.public
