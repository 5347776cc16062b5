"""The wire to the node: frames on a socket, tensors in memory that both share.

A frame begins with the number of bytes after its head, and its kind. The frame of a run has, for each tensor,
offset and size in the memory, number of axes, and the length of each axis. JSON may follow, with the inputs that are
absent or have floats in the place of their type, and the parameters. An answer has only the tensors. The node
writes into the first half of the memory, this process into the second; both put tensors side by side.

If the description has `has_offers`, the node sends OFFER frames, each with its verdict on the offer before. An offer is
three answers: a description, a sample and a plan. An empty answer ends the offers. During a run, a CALL frame has the
number of a plan, the rows, and each input after its length. The node's answer is the output, or empty for a refusal.
"""

import mmap
import os
import socket
import struct

from ..errors import WrongInput
from .json_values import is_missing

HEAD = struct.Struct("<II")
LENGTH = struct.Struct("<I")
RUN, ANSWER, REFUSED, FAILED, WRONG_INPUT = 1, 2, 3, 4, 5
# The model has refused the request on purpose, with the status 400 or 422.
DECLINED = {400: 6, 422: 7}
# These go before the reply that they belong to: the text of a traceback, and the names of extra outputs as JSON.
TRACEBACK, EXTRA_NAMES = 8, 9
OFFER, CALL = 10, 11
# Also goes before its reply, with the result of `errors.blame`.
BLAME = 12
# As in libs/engine/src/python/wire.rs.
FRAME_BYTES_MAX = 64 << 20
# As in libs/tensors/src/missing.rs.
MISSING_TEXT = b"\xffstarling:missing"


class Wire:
    def __init__(self, socket_number, memory_number):
        self.socket = socket.socket(fileno=socket_number)
        self.frames = open(socket_number, "rb", buffering=1 << 16, closefd=False)
        try:
            self.memory = mmap.mmap(memory_number, 0)
        except OSError as error:
            raise SystemExit(
                f"cannot map the model's shared memory, which takes 8 GiB of address space: {error}; raise `ulimit -v`"
            ) from None
        # A child of the model would keep the socket open, and the node would not see its end.
        os.register_at_fork(after_in_child=self.socket.close)
        # A child that returns from `predict` would write its answer over that of a later request.
        os.register_at_fork(after_in_child=self.memory.close)

    def send(self, kind, contents):
        self.socket.sendall(HEAD.pack(len(contents), kind) + contents)

    def next_frame(self):
        """Its kind and contents; None if the node has closed the socket."""
        head = self.frames.read(HEAD.size)
        if len(head) < HEAD.size:
            return None
        size, kind = HEAD.unpack(head)
        contents = self.frames.read(size)
        return (kind, contents) if len(contents) == size else None

    def place(self, tensors):
        """Writes tensors side by side, given as buffers with their shapes. Returns the contents of their frame."""
        offset = len(self.memory) // 2
        placed = []
        for raw, shape in tensors:
            size = memoryview(raw).nbytes
            end = offset + size
            if end > len(self.memory):
                raise MemoryError(f"the answer has more than {len(self.memory) // 2} bytes")
            self.memory[offset:end] = raw
            placed.append(struct.pack(f"<QQI{len(shape)}q", offset, size, len(shape), *shape))
            offset = end
        return b"".join(placed)


def form_of_run(ranks):
    """The contents of a run with tensors of these numbers of axes."""
    return struct.Struct("<" + "".join(f"QQI{rank}q" for rank in ranks))


def join_texts(elements, missing=b""):
    """BYTES contents: each element follows its length."""
    joined = bytearray()
    for element in elements:
        if isinstance(element, str):
            element = element.encode()
        elif not isinstance(element, bytes):
            if not is_missing(element):
                raise TypeError(f"{type(element).__name__} stands among texts; convert it, for example by str()")
            element = missing
        joined += len(element).to_bytes(4, "little") + element
    return bytes(joined)


def split_texts(joined, as_text):
    """Elements of BYTES contents, as str if the sample has str."""
    elements, offset, size, length_at = [], 0, len(joined), LENGTH.unpack_from
    while (begin := offset + 4) <= size:
        offset = begin + length_at(joined, offset)[0]
        elements.append(joined[begin:offset])
    if offset != size:
        raise WrongInput("a BYTES element reaches beyond the end of its tensor")
    return list(map(bytes.decode, elements)) if as_text else elements
