"""Local files: permissions, record names and config includes."""

import resource
import stat

import pytest

from sturdis.access.local import archives, files, folder_scan, server_conf


@pytest.mark.parametrize("mode", [0o600, 0o640])
def test_replacing_a_file_keeps_it_private(tmp_path, mode):
    report = tmp_path / "report.html"
    report.touch(mode)
    before = stat.S_IMODE(report.stat().st_mode)
    files.write_atomically(str(report), "new")
    assert report.read_text() == "new"
    assert stat.S_IMODE(report.stat().st_mode) == before


def test_keeps_the_backup_record_when_a_new_one_cannot_be_written(tmp_path):
    record = archives.KnownArchive("file:///store", "1")
    archives.save_archive_record(tmp_path, record)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, limits[1]))  # like a full disk
    try:
        archives.save_archive_record(tmp_path, archives.KnownArchive("file:///store", "2"))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert archives.load_archive_record(tmp_path) == record


@pytest.mark.parametrize("name", ["dump.rdb", "appendonly.aof"])
def test_finds_a_data_file_next_to_a_directory_with_the_same_stem(tmp_path, name):
    (tmp_path / name).touch()
    (tmp_path / name).with_suffix("").mkdir()
    assert [data.name for data in folder_scan.list_data_files(tmp_path)] == [name]


def test_records_the_backup_of_directories_with_long_paths(tmp_path):
    records = {tmp_path / ("é" * 60) / name: archives.KnownArchive(name, "1") for name in "ab"}
    for folder, record in records.items():
        archives.save_archive_record(folder, record)
    assert {folder: archives.load_archive_record(folder) for folder in records} == records


def test_settings_are_unknown_if_an_include_cannot_be_found(tmp_path):
    conf = tmp_path / "redis.conf"
    conf.write_text(f"appendonly yes\ninclude {tmp_path}/optional/*.conf\n")
    assert server_conf.read(conf) == {"appendonly": "yes"}
    conf.write_text("appendonly yes\ninclude overrides.conf\n")
    with pytest.raises(FileNotFoundError):
        server_conf.read(conf)


def test_failed_replacement_keeps_the_file_and_leaves_no_temporary_file(tmp_path):
    path = tmp_path / "state.json"
    files.replace_durably(path, b"old", private=True)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1, limits[1]))
    try:
        with pytest.raises(OSError, match="File too large"):
            files.replace_durably(path, b"new")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert [*tmp_path.iterdir()] == [path]
    assert (path.read_bytes(), path.stat().st_mode & 0o777) == (b"old", 0o600)
