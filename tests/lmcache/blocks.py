"""Stores KV blocks through LMCache's filesystem connector, or checks that loading them hits or misses.

Usage: blocks.py store|hit|miss DIRECTORY FIRST_KEY COUNT
"""

import asyncio
import logging
import logging.handlers
import random
import sys

import torch
from lmcache.utils import CacheEngineKey
from lmcache.v1.config import LMCacheEngineConfig
from lmcache.v1.memory_allocators.tensor_memory_allocator import TensorMemoryAllocator
from lmcache.v1.memory_management import MemoryFormat
from lmcache.v1.metadata import LMCacheMetadata
from lmcache.v1.storage_backend.connector import fs_connector
from lmcache.v1.storage_backend.local_cpu_backend import LocalCPUBackend

# Layers, keys and values, tokens, heads and head size. A block of this shape has 2 MiB.
KV_SHAPE = (4, 2, 256, 8, 64)
BLOCK_BYTES = 2 << 20


async def run(action: str, directory: str, numbers: range) -> None:
    config = LMCacheEngineConfig.from_defaults()
    metadata = LMCacheMetadata("model", 1, 1, 0, 0, torch.float16, KV_SHAPE)
    allocator = TensorMemoryAllocator(torch.empty(8 * BLOCK_BYTES, dtype=torch.uint8))
    backend = LocalCPUBackend(config, metadata, memory_allocator=allocator)
    connector = fs_connector.FSConnector(asyncio.get_running_loop(), backend, config, base_paths_str=directory)
    # The connector turns a read error into a miss, and only logs the error.
    errors = logging.handlers.BufferingHandler(sys.maxsize)
    errors.setLevel(logging.ERROR)
    fs_connector.logger.addHandler(errors)
    for number in numbers:
        key, data = CacheEngineKey("model", 1, 0, number, torch.float16), random.Random(number).randbytes(BLOCK_BYTES)
        if action == "store":
            block = backend.allocate(connector.meta_shapes, connector.meta_dtypes, MemoryFormat.KV_2LTD)
            block.byte_array.cast("B")[:] = data
            await connector.put(key, block)
        else:
            block = await connector.get(key)
        found = None if block is None else bytes(block.byte_array)
        if errors.buffer or found != (None if action == "miss" else data):
            sys.exit(f"block {number}: expected a {action} without errors")
        if block is not None:
            block.ref_count_down()


if __name__ == "__main__":
    first, count = int(sys.argv[3]), int(sys.argv[4])
    asyncio.run(run(sys.argv[1], sys.argv[2], range(first, first + count)))
