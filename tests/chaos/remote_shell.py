"""Stands in for ssh between the sites of the lab. It has no authentication: use it only on a simulated machine.

remote_shell.py --serve         runs the commands of clients, in the background
remote_shell.py HOST COMMAND    runs a shell command on HOST with this standard input
"""

import contextlib
import json
import os
import socket
import socketserver
import subprocess
import sys
import threading

PORT = 2222


class Server(socketserver.ForkingTCPServer):
    allow_reuse_address = True


class Session(socketserver.StreamRequestHandler):
    # A buffer would take a part of the command's input.
    rbufsize = 0

    def handle(self) -> None:
        command = json.loads(self.rfile.readline())
        done = subprocess.run(["sh", "-c", command], stdin=self.connection, capture_output=True, text=True, check=False)
        self.wfile.write(json.dumps([done.returncode, done.stdout, done.stderr]).encode() + b"\n")
        # Closing the connection with unread input could discard the answer.
        while self.connection.recv(1 << 16):
            pass


def serve() -> None:
    server = Server(("", PORT), Session)
    if not os.fork():
        os.setsid()
        server.serve_forever()


def send_input(connection: socket.socket) -> None:
    # If the connection breaks, the main thread reports it.
    with contextlib.suppress(OSError):
        while data := os.read(0, 1 << 16):
            connection.sendall(data)
        connection.shutdown(socket.SHUT_WR)


def run(host: str, command: str) -> None:
    connection = socket.create_connection((host, PORT))
    connection.sendall(json.dumps(command).encode() + b"\n")
    threading.Thread(target=send_input, args=(connection,), daemon=True).start()
    status, output, errors = json.loads(connection.makefile().readline())
    sys.stdout.write(output)
    sys.stderr.write(errors)
    sys.exit(status)


if __name__ == "__main__":
    serve() if sys.argv[1:] == ["--serve"] else run(*sys.argv[1:])
