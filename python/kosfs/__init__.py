"""Jobs, shared arrays, storage policies and GPU memory on a kosfs cluster."""

from . import gpu
from .blocks import array, map_blocks
from .files import policies, seal, set_policies, unseal, warm
from .jobs import Executor, Job, JobError, submit
from .traces import enable_tracing
from .transactions import ConflictError, transaction

__all__ = [
    "ConflictError",
    "Executor",
    "Job",
    "JobError",
    "array",
    "enable_tracing",
    "gpu",
    "map_blocks",
    "policies",
    "seal",
    "set_policies",
    "submit",
    "transaction",
    "unseal",
    "warm",
]
