#!/usr/bin/env python3
"""Transcodes a video to H.264 in pieces, each of which is a task. Every machine needs ffmpeg."""

import argparse
import os
import subprocess
import tempfile
from pathlib import Path

import kosfs

ENCODE = """cd "$PIECES" && piece=${KOS_TASK:-0} &&
ffmpeg -nostdin -v error -y -i "in-$piece.mkv" -c:v libx264 -threads "$KOS_CPUS" "out-$piece.mkv"
"""


def ffmpeg(*args: str | Path) -> None:
    subprocess.run(["ffmpeg", "-nostdin", "-v", "error", *args], check=True)


def transcode(source: Path, target: Path, seconds: int, pieces: Path) -> None:
    kosfs.set_policies(pieces, durability="memory")
    # Splitting copies the video stream without decoding it, so each piece starts at a key frame.
    split = ["-f", "segment", "-segment_time", str(seconds), "-reset_timestamps", "1"]
    ffmpeg("-i", source, "-map", "0:v:0", "-c", "copy", *split, pieces / "in-%d.mkv")
    count = len(list(pieces.iterdir()))

    job = kosfs.submit(ENCODE, name="transcode", array=count, env={"PIECES": pieces})
    try:
        job.wait(check=True)
    finally:
        job.remove()

    # The audio comes from the source in one piece, because separately encoded pieces would have gaps between them.
    (pieces / "list").write_text("".join(f"file out-{piece}.mkv\n" for piece in range(count)))
    ffmpeg("-f", "concat", "-i", pieces / "list", "-i", source, "-map", "0:v", "-map", "1:a?", "-c:v", "copy", target)
    print(f"transcoded {count} pieces")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("source", type=Path)
    parser.add_argument("target", type=Path)
    parser.add_argument("--seconds", type=int, default=30, help="approximate length of a piece")
    options = parser.parse_args()
    if options.seconds < 1:
        parser.error("--seconds must be at least 1")
    if not options.source.is_file():
        parser.error(f"{options.source} is not a file")
    if options.target.exists():
        parser.error(f"{options.target} already exists")
    with tempfile.TemporaryDirectory(dir=os.environ.get("KOS_MOUNT", "/kos") + "/mem") as temporary:
        transcode(options.source.absolute(), options.target.absolute(), options.seconds, Path(temporary))
