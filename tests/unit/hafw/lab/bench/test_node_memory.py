"""Test how bench-rest adds up the memory of a node."""

from tests.bench.memory import node_memory_mib


def mapping(inode, resident_mib, anonymous_mib):
    return (
        f"7f00-7fff r--p 00000000 fe:01 {inode}   /a library\nSize: 99999 kB\n"
        f"Rss: {resident_mib << 10} kB\nPss: 1 kB\nAnonymous: {anonymous_mib << 10} kB\n"
    )


def test_a_library_counts_once_and_its_copied_pages_count_as_anonymous(tmp_path):
    processes = {
        1: (11, mapping(7, 3, 0) + mapping(7, 2, 1) + mapping(0, 10, 10)),
        2: (5, mapping(7, 3, 0) + mapping(8, 2, 0) + mapping(0, 5, 5)),
    }
    for pid, (anonymous_mib, mappings) in processes.items():
        (tmp_path / str(pid)).mkdir()
        (tmp_path / f"{pid}/smaps").write_text(mappings)
        (tmp_path / f"{pid}/smaps_rollup").write_text(f"Pss_Anon: {anonymous_mib << 10} kB\n")
    assert node_memory_mib(processes, tmp_path) == (16, 6)
