"""Atomic changes to a directory tree."""

import ctypes
import errno
import fcntl
import hashlib
import os
import re
import shutil
import stat
import subprocess
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from .jobs import StrPath

AT_FDCWD = -100
RENAME_EXCHANGE = 2
# The name of a draft, or of a replaced version. The latter ends with the version's fingerprint.
VERSION_NAME = re.compile(r"\.(.+)\.transaction-[0-9a-f]{32}(?:-([0-9a-f]{16}))?", re.DOTALL)
# The drafts of this process's unfinished transactions.
_drafts: set[Path] = set()


class ConflictError(RuntimeError):
    """A program has changed the directory without a transaction. Its changes have been kept."""


@contextmanager
def transaction(directory: StrPath) -> Iterator[Path]:
    """Yields a clone of the directory, which replaces the directory atomically unless the block raises an exception.

    The replaced version stays beside the directory, for its readers, until the next transaction starts. Raises
    ConflictError rather than discard what another program has written directly.
    """
    directory = Path(directory).resolve(strict=True)
    if not directory.is_dir():
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), str(directory))
    _refuse_replaced_version(directory)
    prefix = f".{directory.name}.transaction-"
    with ExitStack() as cleanup:
        # A lock on the directory itself would be local to this machine, and would move with the swap.
        lock = os.open(directory.with_name(prefix + "lock"), os.O_RDONLY | os.O_CREAT | os.O_NOFOLLOW, 0o666)
        cleanup.callback(os.close, lock)
        fcntl.flock(lock, fcntl.LOCK_EX)
        cleanup.callback(fcntl.flock, lock, fcntl.LOCK_UN)  # A forked child may keep the descriptor open.
        _refuse_special_directories(directory)
        _refuse_undeletable_tree(directory)
        draft = directory.with_name(prefix + uuid.uuid4().hex)
        for old in directory.parent.iterdir():
            if (match := VERSION_NAME.fullmatch(old.name)) and match[1] == directory.name:
                if match[2] and match[2] != _fingerprints(old).contents:
                    raise _keep_conflict(old, directory, "this transaction has not started")
                # The rename keeps a writer that has lost its lock from publishing a half-deleted draft.
                _remove(old.rename(draft))
        draft.mkdir(mode=0o700)
        _drafts.add(draft)
        cleanup.callback(_drafts.discard, draft)
        try:
            before = _fingerprints(directory)
            _clone(directory, draft)
            yield draft
            for path in _walk(draft):
                _sync(path)
            if _fingerprints(directory) != before:
                raise ConflictError(f"another program has changed {directory}; this transaction has changed nothing")
        except BaseException:
            _remove(draft)
            raise
        _exchange(draft, directory)
        replaced = draft.rename(draft.with_name(f"{draft.name}-{before.contents}"))
        _sync(directory.parent)
        if _fingerprints(replaced).contents != before.contents:
            raise _keep_conflict(replaced, directory, "this transaction has taken effect")


class _Fingerprints(NamedTuple):
    # Covers names, modes, sizes and modification times, which renaming or cloning the tree does not change.
    contents: str
    # Also covers every other change of an inode.
    inodes: str


def _fingerprints(tree: Path) -> _Fingerprints:
    contents, inodes = hashlib.blake2b(digest_size=8), hashlib.blake2b(digest_size=8)
    left = [tree]
    while left:
        path = left.pop()
        # An entry that vanishes has changed its directory, which a later fingerprint shows.
        with suppress(FileNotFoundError, NotADirectoryError):
            found = path.lstat()
            size = found.st_size if stat.S_ISREG(found.st_mode) else 0
            contents.update(ascii((str(path.relative_to(tree)), found.st_mode, size, found.st_mtime_ns)).encode())
            inodes.update(ascii((found.st_ino, found.st_ctime_ns)).encode())
            if stat.S_ISDIR(found.st_mode):
                left += sorted(path.iterdir())
    return _Fingerprints(contents.hexdigest(), inodes.hexdigest())


def _keep_conflict(replaced: Path, directory: Path, outcome: str) -> ConflictError:
    """Gives a replaced version that has been changed a name under which no transaction deletes it."""
    kept = replaced.rename(directory.with_name(f"{directory.name}.conflict-{uuid.uuid4().hex[:8]}"))
    _sync(directory.parent)
    return ConflictError(
        f"another program has changed a replaced version of {directory}, which is now {kept}; {outcome}"
    )


def _walk(path: Path) -> Iterator[Path]:
    """Yields a tree's regular files and directories, each directory before it is read. Follows no symbolic links."""
    mode = path.lstat().st_mode
    if stat.S_ISREG(mode) or stat.S_ISDIR(mode):
        yield path
    if stat.S_ISDIR(mode):
        for child in path.iterdir():
            yield from _walk(child)


def _attribute(path: Path, name: str) -> bytes:
    try:
        return os.getxattr(path, name)
    except OSError as error:
        if error.errno not in (errno.ENODATA, errno.EOPNOTSUPP):
            raise
        return b""


def _settings(path: Path) -> list[str]:
    """Returns the names of the policies and quotas that are set on the path itself. Copying tools do not see them."""
    return _attribute(path, "system.kos.settings").decode().split()


def _refuse_replaced_version(directory: Path) -> None:
    """Raises ValueError if the next transaction would delete the directory.

    A working directory moves with the replaced version, so a relative path leads there after one transaction.
    """
    for path in (directory, *directory.parents):
        if (match := VERSION_NAME.fullmatch(path.name)) and path not in _drafts:
            current = path.with_name(match[1]) / directory.relative_to(path)
            raise ValueError(f"{directory} is a replaced version of {current}; use the latter path, or cd to it again")


def _refuse_special_directories(directory: Path) -> None:
    """Raises ValueError if the tree has a setting that its clone would lack."""
    for path in filter(Path.is_dir, _walk(directory)):
        if "trusted.kos.quota" in _settings(path):
            raise ValueError(f"a transaction would remove the quota of {path}; set it on {directory.parent} instead")
        for kind in ("upstream", "export", "cache"):
            if _attribute(path, f"user.kos.{kind}"):
                raise ValueError(f"a transaction cannot clone the {kind} directory {path}")


def _refuse_undeletable_tree(directory: Path) -> None:
    """Raises PermissionError if this user could not delete the tree after it has been replaced."""
    user = os.geteuid()
    for path in _walk(directory):
        found = path.lstat()
        if user in (0, found.st_uid) or not stat.S_ISDIR(found.st_mode):
            continue
        protects_entries = found.st_mode & stat.S_ISVTX and any(one.lstat().st_uid != user for one in path.iterdir())
        if protects_entries or not os.access(path, os.R_OK | os.W_OK | os.X_OK, effective_ids=True):
            raise PermissionError(errno.EACCES, "a transaction needs permission to delete the whole tree", str(path))


def _clone(directory: Path, draft: Path) -> None:
    settings = [
        (path, draft / path.relative_to(directory), name) for path in _walk(directory) for name in _settings(path)
    ]
    # Files share storage only if the policy is already the same. The other policies must not affect the copying.
    for source, clone, name in settings:
        if name in ("user.kos.durability", "user.kos.ec") and source.is_dir():
            clone.mkdir(mode=0o700, parents=True, exist_ok=True)
            os.setxattr(clone, name, os.getxattr(source, name))
    # With --archive alone, cp ignores a failure to copy an attribute.
    command = ["cp", "--archive", "--preserve=xattr", "--no-target-directory", str(directory), str(draft)]
    done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    if done.returncode != 0:
        raise OSError(f"cannot clone {directory}: {done.stderr.strip()}")
    for source, clone, name in settings:
        mode = clone.stat().st_mode
        clone.chmod(mode | stat.S_IWUSR)
        os.setxattr(clone, name, os.getxattr(source, name))
        clone.chmod(mode)


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _exchange(draft: Path, directory: Path) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.renameat2(AT_FDCWD, bytes(draft), AT_FDCWD, bytes(directory), RENAME_EXCHANGE) != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), str(draft), None, str(directory))


def _remove(tree: Path) -> None:
    for path in filter(Path.is_dir, _walk(tree)):
        if not os.access(path, os.R_OK | os.W_OK | os.X_OK):
            path.chmod(0o700)
    shutil.rmtree(tree)
