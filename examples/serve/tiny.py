#!/usr/bin/python3
"""A language model that takes a second to train: tiny.py DIR TEXT… writes DIR/tiny.bin.

It goes on with a letter that has followed the last few ones somewhere in its texts. The file has those texts, and all their
positions in the order of what begins there.
"""

import array
import bisect
import mmap
import random
import sys
from collections.abc import Iterator
from pathlib import Path

FILE = "tiny.bin"
# Letters that it looks back.
ORDER = 9
# A letter of the text has one byte in the file, and its position four.
BYTES = 5


def train(directory: Path, texts: list[Path]) -> None:
    """Of the prose in these files."""
    lines = (line for text in texts for line in text.read_text().splitlines())
    text = " ".join(line for line in lines if line[:1].isalpha()).encode("ascii", "ignore") + b" "
    positions = array.array("I", sorted(range(len(text)), key=lambda at: text[at : at + ORDER]))
    (directory / FILE).write_bytes(positions.tobytes() + text)


class Model:
    """The file as it is mapped: nothing of it is copied."""

    def __init__(self, directory: Path) -> None:
        with open(directory / FILE, "rb") as file:
            whole = memoryview(mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ))
        count = len(whole) // BYTES
        self.positions, self.text = whole[:-count].cast("I"), whole[-count:]

    def after(self, said: bytes) -> bytes:
        """The next letter, by the longest end of what was said that the texts have."""
        end = said[-ORDER:]

        def begins(at: int) -> bytes:
            return bytes(self.text[at : at + len(end)])

        first = bisect.bisect_left(self.positions, end, key=begins)
        last = bisect.bisect_right(self.positions, end, key=begins)
        if first == last:
            return self.after(end[1:])
        return bytes([self.text[(self.positions[random.randrange(first, last)] + len(end)) % len(self.text)]])

    def tokens(self, prompt: str) -> Iterator[bytes]:
        """Word after word, without an end."""
        said = prompt.encode()
        while True:
            word = b""
            while not word.endswith(b" "):
                word += self.after(said[-ORDER:] + word)
            said = said[-ORDER:] + word
            yield word


if __name__ == "__main__":
    train(Path(sys.argv[1]), [Path(name) for name in sys.argv[2:]])
