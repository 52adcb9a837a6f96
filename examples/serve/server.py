#!/usr/bin/python3
"""Answers GET /?prompt=TEXT&tokens=20&pause=0.1 by the model in a directory, token after token: server.py DIR.

The header X-Machine says where it runs.
"""

import importlib
import itertools
import os
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

import tiny

TOKENS_MAX = 1000
PROMPT_LETTERS_MAX = 1000
PAUSE_SECONDS_MAX = 1.0

DIRECTORY = Path(sys.argv[1])
MODEL = (tiny if (DIRECTORY / tiny.FILE).exists() else importlib.import_module("gpt2")).Model(DIRECTORY)


class Answer(BaseHTTPRequestHandler):
    """Each in a thread of its own, so that /ready is answered meanwhile."""

    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        """In chunks: a client then knows an answer that has broken off."""
        url = urlsplit(self.path)
        asked = {"prompt": "", "tokens": "20", "pause": "0"} | dict(parse_qsl(url.query))
        try:
            count, pause = 0 if url.path == "/ready" else int(asked["tokens"]), float(asked["pause"])
            is_right = 0 <= count <= TOKENS_MAX and 0 <= pause <= PAUSE_SECONDS_MAX
        except ValueError:
            is_right = False
        if not is_right or len(asked["prompt"]) > PROMPT_LETTERS_MAX:
            bounds = f"tokens {TOKENS_MAX}, pause {PAUSE_SECONDS_MAX}, prompt {PROMPT_LETTERS_MAX} letters"
            self.send_error(400, f"At most: {bounds}")
            return
        self.send_response(200)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.send_header("Transfer-Encoding", "chunked")
        self.send_header("X-Machine", os.uname().nodename)
        self.end_headers()
        for token in itertools.islice(MODEL.tokens(asked["prompt"]), count):
            self.wfile.write(b"%x\r\n%s\r\n" % (len(token), token))
            time.sleep(pause)
        self.wfile.write(b"0\r\n\r\n")

    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        """Nothing: a write to the job's stderr would wait while the cluster has no leader."""


ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Answer).serve_forever()
