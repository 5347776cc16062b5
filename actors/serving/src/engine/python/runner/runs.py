"""Describes a model by what it answers to its sample, and answers the runs of the node in the same way."""

import json
import math

from . import errors
from .errors import NotServable, WrongInput
from .forms import is_of_pandas
from .signature import fits, specify
from .wire import ANSWER, FAILED, REFUSED, WRONG_INPUT, form_of_run

# More rows of a sample show nothing new.
SAMPLE_ROWS_MAX = 64
ELEMENT_BYTES = {"BOOL": 1, "UINT8": 1, "INT8": 1, "UINT16": 2, "INT16": 2, "FP16": 2}
ELEMENT_BYTES |= {"UINT32": 4, "INT32": 4, "FP32": 4, "UINT64": 8, "INT64": 8, "FP64": 8}


class Runs:
    def __init__(self, wire, tensors, form, samples, predict, doubt):
        self.wire = wire
        self.tensors = tensors
        self.form = form
        self.predict = predict
        self.doubt = doubt
        samples = [first_rows(form, sample) for sample in samples]
        self.sample = form.parts(samples[0])
        self.inputs = []
        for sample in samples:
            self.inputs = specify(tensors, form.parts(sample), self.inputs)
        lengths = {tensors.shape(part)[0] for part in self.sample.values()}
        if len(lengths) != 1 or 0 in lengths:
            raise NotServable("`sample` needs a row at least, and all of its inputs the same number of rows")
        described = zip(self.inputs, self.sample.values())
        self.has_texts = [spec["datatype"] == "BYTES" and is_text(tensors, part) for spec, part in described]
        self.form_of_run = form_of_run([len(spec["shape"]) for spec in self.inputs])
        types = {spec["datatype"] for spec in self.inputs}
        self.is_block = form.takes_blocks and len(types) == 1 and "BYTES" not in types
        self.outputs = []
        # A row alone shows which lengths of the answer depend on the number of rows.
        for sample in [*samples, form.first_rows(samples[0], 1)]:
            rows, request = self.read(self.place(self.inputs, form.parts(sample)))
            answer = self.named(predict(request))
            self.outputs = specify(tensors, answer, self.outputs)
            self.place(self.outputs, answer, rows)

    def describe(self):
        """Sends names, types and shapes, and then the rows of the sample."""
        of_rows = {"is_table": self.form.is_table, "may_mix_rows": self.doubt}
        self.wire.send(ANSWER, json.dumps({"inputs": self.inputs, "outputs": self.outputs, **of_rows}).encode())
        self.wire.send(ANSWER, self.place(self.inputs, self.sample))

    def answer(self, run):
        """Kind and contents of the answer to a run."""
        try:
            rows, request = self.read(run)
            answer = self.predict(request)
        except WrongInput as error:
            return WRONG_INPUT, str(error).encode()
        except errors.OF_THE_REQUEST as error:
            return REFUSED, errors.words(error).encode()
        except BaseException as error:
            errors.show(error)
            return FAILED, errors.words(error).encode()
        try:
            return ANSWER, self.place(self.outputs, self.named(answer), rows)
        except NotServable as error:
            return FAILED, errors.words(error).encode()
        except Exception as error:
            return FAILED, f"what predict gave cannot be sent: {errors.words(error)}".encode()

    def read(self, run):
        """Number of rows, and what `predict` gets."""
        numbers = self.form_of_run.unpack(run)
        memory = self.wire.memory
        if self.is_block:
            # Each column has an offset, a size, a rank and a length. The columns must lie side by side.
            offset, size, _, rows = numbers[:4]
            count, datatype = len(self.inputs), self.inputs[0]["datatype"]
            side_by_side = tuple(range(offset, offset + count * size, size)) if size else (offset,) * count
            if numbers[0::4] != side_by_side or numbers[1::4] != (size,) * count or numbers[3::4] != (rows,) * count:
                raise WrongInput("all columns must have the same number of rows")
            check_bounds(self.inputs[0], len(memory) - offset, count * size, (count, rows))
            block = self.tensors.read(memory, datatype, False, offset, count * size, (count, rows))
            return rows, self.form.build_from_block(block)
        numbers, parts = iter(numbers), []
        for spec, has_texts in zip(self.inputs, self.has_texts):
            offset, size, rank = next(numbers), next(numbers), next(numbers)
            shape = [next(numbers) for _ in range(rank)]
            check_bounds(spec, len(memory) - offset, size, shape)
            try:
                parts.append(self.tensors.read(memory, spec["datatype"], has_texts, offset, size, shape))
            except UnicodeDecodeError as error:
                raise WrongInput(f"input '{spec['name']}' takes text, and this is not UTF-8") from error
        return shape[0], self.form.build(parts)

    def named(self, answer):
        """Tensors of an answer by their names. One without a name is called `output`."""
        if is_of_pandas(answer) and hasattr(answer, "columns"):
            return {str(name): answer[name].to_numpy() for name in answer.columns}
        if isinstance(answer, dict):
            return {str(name): self.tensors.tensor(values) for name, values in answer.items()}
        if answer is None:
            raise NotServable("predict gave None")
        return {"output": self.tensors.tensor(answer)}

    def place(self, specs, parts, rows=None):
        """Writes tensors into the memory. Those of an answer must have the number of rows that was asked for."""
        placed = []
        for spec in specs:
            name, datatype = spec["name"], spec["datatype"]
            if name not in parts:
                raise NotServable(f"predict gave {', '.join(parts)}, and not '{name}' as for the sample")
            shape = self.tensors.shape(parts[name])
            if rows is not None and shape[:1] != (rows,):
                raise NotServable(f"predict gave '{name}' of shape {shape} for {rows} rows")
            if not fits(shape, spec):
                raise NotServable(
                    f"predict gave '{name}' of shape {shape}, and {spec['shape']} for the sample; "
                    "lengths that change need `samples`, a list with one of each"
                )
            try:
                placed.append((self.tensors.raw(parts[name], datatype), shape))
            except TypeError as error:
                raise NotServable(f"'{name}' cannot be sent: {error}") from error
        return self.wire.place(placed)


def check_bounds(spec, room, size, shape):
    """Refuses a tensor whose shape needs other bytes than were written for it. The memory around it still holds
    earlier requests, which may be those of other callers."""
    is_filled = spec["datatype"] == "BYTES" or size == math.prod(shape) * ELEMENT_BYTES[spec["datatype"]]
    if size > room or min(shape) < 0 or not is_filled:
        raise WrongInput(f"input '{spec['name']}' has {size} bytes, which do not fit the shape {list(shape)}")


def first_rows(form, sample):
    try:
        return form.first_rows(sample, SAMPLE_ROWS_MAX)
    except TypeError as error:
        raise NotServable("`sample` has no rows; give lists, arrays or a DataFrame with an entry for each") from error


def is_text(tensors, values):
    """Whether BYTES come to the model as str."""
    return not any(isinstance(element, bytes) for element in tensors.elements(values))
