"""The reader of restic's records, without restic. test_cached_trees.py proves that the two agree."""

import json
import os

from hamail.disaster_recovery.backup.repositories import formats


def test_no_name_in_a_tree_leads_out_of_its_folder():
    names = ["..", ".", "", "a/b", "a\\x2fb", "a\\x00", '\\xff \\\\ \\" \\u00a0 ö\\n']
    tree = json.dumps({"nodes": [{"name": name, "type": "file"} for name in names]}).encode()
    assert list(formats.parse_tree(tree)) == [os.fsdecode(b"\xff") + ' \\ " \xa0 ö\n']
