"""Policies, sealing and caching."""

import os
from unittest import mock

from support import Case

import kosfs


class FilesTest(Case):
    def test_policies_are_inherited_and_reset(self) -> None:
        (self.shared / "file").touch()
        kosfs.set_policies(self.shared, durability="memory", compress="none")
        kosfs.set_policies(self.shared, compress=None)
        policies = kosfs.policies(self.shared / "file")
        self.assertEqual((policies["durability"], policies["compress"], policies["type"]), ("memory", "auto", None))

    def test_refused_policy_changes_nothing(self) -> None:
        before = kosfs.policies(self.shared)
        for key, value in (("ec", "many"), ("colour", "red"), ("pin", "ram")):
            with self.assertRaisesRegex(OSError, key):
                kosfs.set_policies(self.shared, durability="memory", **{key: value})
        self.assertEqual(kosfs.policies(self.shared), before)

    def test_sealed_file_is_immutable_and_can_be_cached(self) -> None:
        file = self.shared / "file"
        file.write_bytes(os.urandom(100_000))
        self.assertRaisesRegex(OSError, "not sealed", kosfs.warm, file)
        self.assertRaisesRegex(OSError, "is a directory", kosfs.seal, self.shared)
        kosfs.seal(self.shared, recursive=True)
        self.assertRaises(PermissionError, file.write_text, "new")
        kosfs.unseal(file)
        file.write_bytes(os.urandom(200_000))
        kosfs.seal(file)
        (self.shared / "unsealed").touch()
        with self.assertWarnsRegex(RuntimeWarning, "skipped 1 unsealed"):
            kosfs.warm(self.shared)
        self.assertIn(b"=200000/200000", os.getxattr(file, "user.kos.copies"))

    def test_missing_command_is_explained(self) -> None:
        with mock.patch.dict(os.environ, PATH=str(self.local)):
            self.assertRaisesRegex(FileNotFoundError, "set KOS", kosfs.policies, self.shared)
