"""What the system is told about this process, before the model is loaded."""

import contextlib
import fcntl
import gc
import os
import resource
import select
import signal

# Linux has it, and the module fcntl has no name for it.
F_SETSIG = 10
# If the machine runs out of memory, the kernel ends this process before the node, whose score in a pod can be 999.
OOM_SCORE = "1000"
# malloc serves blocks of this size from its heap.
HEAP_BLOCK_BYTES = 64 << 10

# Half of the memory that the limit left after the load; 0 without a limit.
half_of_spare = 0


def die_with_the_node(lifeline):
    """Lets the kernel kill this process and its children when the node no longer holds the other end of the pipe.
    That works without a thread, and while C code holds the interpreter's lock."""
    fcntl.fcntl(lifeline, fcntl.F_SETOWN, -os.getpgrp())
    fcntl.fcntl(lifeline, F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(lifeline, fcntl.F_SETFL, fcntl.fcntl(lifeline, fcntl.F_GETFL) | os.O_ASYNC)
    is_closed, _, _ = select.select([lifeline], [], [], 0)
    if is_closed:
        os.killpg(0, signal.SIGKILL)


def go_before_the_node():
    # Some containers do not let processes write there.
    with contextlib.suppress(OSError), open("/proc/self/oom_score_adj", "w") as score:
        score.write(OOM_SCORE)


def limit_memory(max_bytes):
    """Beyond the limit the model gets a MemoryError, and the process lives."""
    resource.setrlimit(resource.RLIMIT_DATA, (max_bytes, max_bytes))


def spare_memory():
    """Bytes up to the limit; 0 if there is none, or if the size of the process is unknown."""
    limit, _ = resource.getrlimit(resource.RLIMIT_DATA)
    with contextlib.suppress(OSError, MemoryError), open("/proc/self/status", "rb") as status:
        for line in status:
            if line.startswith(b"VmData:") and limit != resource.RLIM_INFINITY:
                return limit - int(line.split()[1]) * 1024
    return 0


def note_spare_memory():
    global half_of_spare
    half_of_spare = spare_memory() // 2


def has_leaked():
    """Whether the process holds more than half of the memory that was spare after the load."""
    gc.collect()
    if spare_memory() >= half_of_spare:
        return False
    # The size of the process includes the free parts of malloc's heap, so only an allocation shows what is held.
    try:
        [bytes(HEAP_BLOCK_BYTES) for _ in range(half_of_spare // HEAP_BLOCK_BYTES)]
    except MemoryError:
        return True
    return False


@contextlib.contextmanager
def without_output():
    """Drops what Python and the C libraries print meanwhile."""
    kept = [os.dup(1), os.dup(2)]
    try:
        with open(os.devnull, "w") as nowhere:
            os.dup2(nowhere.fileno(), 1)
            os.dup2(nowhere.fileno(), 2)
        yield
    finally:
        for number, copy in enumerate(kept, start=1):
            os.dup2(copy, number)
            os.close(copy)
