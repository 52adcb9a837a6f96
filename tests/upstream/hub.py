"""A mock of the Hugging Face Hub, with one repository. Like the real hub, it redirects large files to a CDN."""

import hashlib
import json
import re

from proxy import Proxy, Request, Response

REPO = "team/model"
# Larger files are stored with Git LFS, and have a SHA-256.
LFS_BYTES = 1000
PAGE_ENTRIES = 2


def blob_id(data: bytes) -> str:
    return hashlib.sha1(b"blob %d\0" % len(data) + data).hexdigest()


def error(status: int, message: str) -> Response:
    return Response(status, json.dumps({"error": message}).encode(), {"x-error-message": message})


def ranged(request: Request, data: bytes) -> Response:
    if not (bounds := re.fullmatch(r"bytes=(\d+)-(\d+)", request.headers.get("range", ""))):
        return Response(200, data)
    first, last = int(bounds[1]), min(int(bounds[2]), len(data) - 1)
    return Response(206, data[first : last + 1], {"content-range": f"bytes {first}-{last}/{len(data)}"})


class Hub:
    def __init__(self, files: dict[str, bytes], kind: str = "models", token: str = "") -> None:
        self.kind = kind
        self.token = token
        self.commits: dict[str, dict[str, bytes]] = {}
        # The paths whose contents the CDN damages.
        self.corrupt: set[str] = set()
        # Incrementing this makes all earlier redirects expire.
        self.signature = 0
        self.api, self.cdn = Proxy(self.serve_api), Proxy(self.serve_cdn)
        self.commit(files)

    def close(self) -> None:
        self.api.close()
        self.cdn.close()

    def commit(self, files: dict[str, bytes]) -> None:
        self.main = blob_id(bytes(len(self.commits)))
        self.commits[self.main] = files

    def serve_api(self, request: Request) -> Response:
        if self.token and request.headers.get("authorization") != f"Bearer {self.token}":
            return error(401, "Invalid credentials")
        prefix = f"/api/{self.kind}" if request.is_listing else "/datasets" if self.kind == "datasets" else ""
        if not (route := re.fullmatch(f"{prefix}/{REPO}/(revision|tree|resolve)/([^/]+)/?(.*)", request.path)):
            return error(404, "Repository not found")
        call, revision, path = route.groups()
        commit = self.main if revision == "main" else revision
        if commit not in self.commits:
            return error(404, "Revision not found")
        if call == "revision":
            return Response(200, json.dumps({"sha": commit, "lastModified": "2024-01-01T00:00:00.000Z"}).encode())
        if call == "tree":
            return self.tree(request, commit)
        if (data := self.commits[commit].get(path)) is None:
            return error(404, "Entry not found")
        if len(data) > LFS_BYTES:
            return Response(302, headers={"location": f"{self.cdn.url}/{commit}/{path}?signature={self.signature}"})
        # The real hub redirects small files too, to a relative address.
        if "cached" not in request.query:
            return Response(307, headers={"location": f"{request.target}?cached=1"})
        response = ranged(request, data)
        response.headers |= {"etag": f'"{blob_id(data)}"', "x-repo-commit": commit}
        return response

    def tree(self, request: Request, commit: str) -> Response:
        files = self.commits[commit]
        parents = sorted({path.rpartition("/")[0] for path in files} - {""})
        entries = [{"type": "directory", "oid": commit, "size": 0, "path": path} for path in parents]
        for path, data in sorted(files.items()):
            entries.append({"type": "file", "oid": blob_id(data), "size": len(data), "path": path})
            if len(data) > LFS_BYTES:
                entries[-1]["lfs"] = {"oid": hashlib.sha256(data).hexdigest(), "size": len(data), "pointerSize": 130}
        end = int(request.query.get("cursor", 0)) + PAGE_ENTRIES
        response = Response(200, json.dumps(entries[end - PAGE_ENTRIES : end]).encode())
        if end < len(entries):
            response.headers["link"] = f'<{self.api.url}{request.path}?recursive=true&cursor={end}>; rel="next"'
        return response

    def serve_cdn(self, request: Request) -> Response:
        if request.query.get("signature") != str(self.signature):
            return Response(403, b"Request has expired")
        _, commit, path = request.path.split("/", 2)
        data = self.commits[commit][path]
        return ranged(request, data[:-1] + bytes([data[-1] ^ 1]) if path in self.corrupt else data)
