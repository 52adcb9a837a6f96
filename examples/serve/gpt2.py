"""A model of the GPT-2 family with numpy, from a directory with its config.json, model.safetensors, vocab.json and merges.txt."""

import itertools
import json
import mmap
import re
from collections.abc import Iterator
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float32]
# A next token is drawn from so many of the likeliest.
LIKELIEST = 20
PIECES = re.compile(r"'(?:s|t|re|ve|m|ll|d)| ?[^\W\d_]+| ?\d+| ?(?:[^\w\s]|_)+|\s+(?!\S)|\s+")
# The vocabulary spells bytes that cannot be printed by letters from 256 on.
PLAIN = [byte for byte in range(256) if chr(byte).isprintable() and byte != ord(" ")]
SPELLED = {byte: chr(byte) for byte in PLAIN} | {
    byte: chr(256 + at) for at, byte in enumerate(sorted(set(range(256)) - set(PLAIN)))
}
MEANT = {letter: byte for byte, letter in SPELLED.items()}


def mapped(path: Path) -> dict[str, Floats]:
    """The tensors of a file, where they lie in it."""
    with open(path, "rb") as file:
        whole = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
    data = 8 + int.from_bytes(whole[:8], "little")
    tensors = {}
    for name, about in json.loads(whole[8:data]).items():
        if about.get("dtype") == "F32":
            first, last = about["data_offsets"]
            tensor = np.frombuffer(whole, np.float32, (last - first) // 4, data + first).reshape(about["shape"])
            # numpy would copy one that begins at an odd place for each product.
            tensors[name.removeprefix("transformer.")] = np.require(tensor, requirements="A")
    return tensors


def softmax(scores: Floats) -> Floats:
    """Along the last axis."""
    weights = np.exp(scores - scores.max(-1, keepdims=True))
    return np.asarray(weights / weights.sum(-1, keepdims=True))


class Model:
    """See the module."""

    def __init__(self, directory: Path) -> None:
        self.config = json.loads((directory / "config.json").read_bytes())
        self.weights = mapped(directory / "model.safetensors")
        self.numbers: dict[str, int] = json.loads((directory / "vocab.json").read_bytes())
        self.spellings = {number: spelling for spelling, number in self.numbers.items()}
        merges = (directory / "merges.txt").read_text("utf-8").splitlines()
        self.merges = {merge: rank for rank, merge in enumerate(merges)}

    def encode(self, text: str) -> Iterator[int]:
        """In each piece neighbours are merged, the commonest pair first."""
        for piece in PIECES.findall(text):
            parts = [SPELLED[byte] for byte in piece.encode()]
            while True:
                pairs = enumerate(" ".join(pair) for pair in itertools.pairwise(parts))
                known = [(self.merges[pair], at) for at, pair in pairs if pair in self.merges]
                if not known:
                    break
                _, at = min(known)
                parts[at : at + 2] = [parts[at] + parts[at + 1]]
            yield from (self.numbers[part] for part in parts)

    def linear(self, name: str, state: Floats) -> Floats:
        """One matrix, and its bias."""
        return state @ self.weights[f"{name}.weight"] + self.weights[f"{name}.bias"]

    def norm(self, name: str, state: Floats) -> Floats:
        """Of a layer."""
        even = (state - state.mean()) / np.sqrt(state.var() + np.float32(self.config["layer_norm_epsilon"]))
        return np.asarray(even * self.weights[f"{name}.weight"] + self.weights[f"{name}.bias"], np.float32)

    def step(self, token: int, past: list[list[Floats]]) -> Floats:
        """The scores of all that may follow. `past` has, by layer, the keys and values of the tokens before."""
        state = self.weights["wte.weight"][token] + self.weights["wpe.weight"][len(past[0])]
        for number, before in enumerate(past):
            layer = f"h.{number}"
            own = self.linear(f"{layer}.attn.c_attn", self.norm(f"{layer}.ln_1", state))
            own = own.reshape(3, self.config["n_head"], -1)
            before.append(own[1:])
            keys, values = np.stack(before, axis=2)
            attention = softmax(np.einsum("hd,htd->ht", own[0], keys) / own.shape[-1] ** 0.5)
            state = state + self.linear(f"{layer}.attn.c_proj", np.einsum("ht,htd->hd", attention, values).ravel())
            wide = self.linear(f"{layer}.mlp.c_fc", self.norm(f"{layer}.ln_2", state))
            wide = wide / 2 * (1 + np.tanh((2 / np.pi) ** 0.5 * (wide + 0.044715 * wide**3)))
            state = state + self.linear(f"{layer}.mlp.c_proj", wide)
        return self.weights["wte.weight"] @ self.norm("ln_f", state)

    def tokens(self, prompt: str) -> Iterator[bytes]:
        """Until the model has no more positions."""
        past: list[list[Floats]] = [[] for _ in range(self.config["n_layer"])]
        said, random = list(self.encode(prompt.rstrip())) or [self.config["bos_token_id"]], np.random.default_rng()
        for at in range(self.config["n_positions"]):
            scores = self.step(said[at], past)
            if at + 1 == len(said):
                best = np.argpartition(scores, -LIKELIEST)[-LIKELIEST:]
                said.append(int(random.choice(best, p=softmax(scores[best]))))
                yield bytes(MEANT[letter] for letter in self.spellings[said[-1]])
