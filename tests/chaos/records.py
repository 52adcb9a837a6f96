"""The expected contents of journal files and job output, shared by the workloads and the oracle."""

RECORD_BYTES = 64
JOB_LINES = 10
JOB_OUTPUT = "".join(f"{line}\n" for line in range(JOB_LINES))


def record(name: str, index: int) -> bytes:
    return f"{name} {index}".ljust(RECORD_BYTES - 1).encode() + b"\n"


def summarize(name: str, data: bytes) -> str:
    """Returns the number of intact records before the first gap, or "corrupt" if any byte was never written."""
    intact = 0
    for index, offset in enumerate(range(0, len(data), RECORD_BYTES)):
        found, expected = data[offset : offset + RECORD_BYTES], record(name, index)
        if found == expected:
            intact += intact == index
        elif any(found) and not expected.startswith(found):
            return "corrupt"
    return str(intact)
