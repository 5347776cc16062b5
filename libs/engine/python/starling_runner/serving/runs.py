"""Describes a model by what it answers to its sample, and answers the runs of the node in the same way."""

import contextlib
import copy
import dataclasses
import json
import math

from .. import errors, process, versions
from . import answers, json_outputs, output_types, row_order
from ..errors import NotServable, WrongInput
from .forms import form_of
from .signature import fits, specify
from .wire import ANSWER, BLAME, DECLINED, EXTRA_NAMES, FAILED, MISSING_TEXT, REFUSED, TRACEBACK, WRONG_INPUT, form_of_run

# More rows of a sample show nothing new.
SAMPLE_ROWS_MAX = 64
# An input with more is one of identifiers, which would make the description too large.
CATEGORY_LETTERS_MAX = 1 << 20
# The end of a longer traceback is logged.
TRACEBACK_CHARACTERS_MAX = 6000
RAGGED = "lists of different lengths are sent as JSON if the rows of the sample have such lists"
NOT_AS_REGISTERED = "the file has other inputs or outputs than its registered signature"
ELEMENT_BYTES = {"BOOL": 1, "UINT8": 1, "INT8": 1, "UINT16": 2, "INT16": 2, "FP16": 2}
ELEMENT_BYTES |= {"UINT32": 4, "INT32": 4, "FP32": 4, "UINT64": 8, "INT64": 8, "FP64": 8}


class Runs:
    def __init__(self, wire, tensors, loaded, version, watching_call=contextlib.nullcontext):
        registered = version.registered
        self.json_outputs = [*version.json_outputs, *loaded.json_outputs]
        self.wire = wire
        self.tensors = tensors
        self.loaded = loaded
        self.predict = loaded.predict
        self.form = form = loaded.form or form_of(loaded.samples[0], tensors)
        self.correction = loaded.correction or form.correction()
        samples = [part for sample in loaded.samples for part in form.split(first_rows(form, sample))]
        self.sample = form.parts(samples[0])
        self.inputs = self.specify_inputs(samples)
        # Behind another part of a chain, the pickles have no registered inputs.
        if registered is not None and registered["inputs"]:
            self.inputs = registered_inputs(self.inputs, registered["inputs"])
        lengths = {tensors.shape(part)[0] for name, part in self.sample.items() if name not in form.optional}
        if len(lengths) > 1 or 0 in lengths:
            raise NotServable("`sample` needs a row at least, and all of its inputs the same number of rows")
        if hasattr(form, "columns"):
            self.has_texts = [column.kind == "text" for column in form.columns]
        else:
            self.has_texts = [
                spec["datatype"] == "BYTES" and is_text(tensors, part)
                for spec, part in zip(self.inputs, self.sample.values())
            ]
        self.form_of_run = form_of_run([len(spec["shape"]) for spec in self.inputs])
        types = {spec["datatype"] for spec in self.inputs}
        self.is_block = form.takes_blocks and len(types) == 1 and "BYTES" not in types
        # Outputs that have one JSON text for each row, and those that a record may lack.
        self.nested, self.sparse = set(self.json_outputs), set(loaded.sparse_outputs)
        self.output_types = {}
        self.unregistered = set()
        self.trained_rows = 0
        # A row alone shows which lengths of the answer depend on the number of rows.
        self.outputs = self.specify_outputs([*samples, form.first_rows(samples[0], 1)], version, watching_call)
        self.scores = self.specify_scores(samples[0])

    def specify_inputs(self, samples):
        inputs = []
        for sample in samples:
            inputs = specify(self.tensors, self.form.parts(sample), inputs)
        for spec in inputs:
            spec["optional"] = spec["name"] in self.form.optional
            if spec["name"] in self.form.open_lengths:
                spec["shape"] = [-1] * len(spec["shape"])
        return inputs

    def specify_outputs(self, samples, version, watching_call):
        registered = version.registered
        answered = []
        for sample in samples:
            rows, request = self.as_request(sample)
            with watching_call():
                answer = self.predict(request)
            if has_list_of_texts(answer):
                self.correction = self.correction or "a list of texts or bytes now keeps its zero bytes and its gaps"
            self.sparse |= answers.sparse_fields(answer)
            if self.loaded.open_keys and not answered:
                self.declare_keys(list(answers.fields_of(answer)), registered)
            fields = answers.fields_of(answer, self.sparse)
            of_json = answers.json_correction(fields)
            self.correction = self.correction or of_json
            self.nested |= {name for name, values in fields.items() if is_json(name, values, registered)}
            # A model may return the same objects each time, with other values.
            answered.append((rows, {name: copy.copy(values) for name, values in fields.items()}))
            if rows > max((earlier for earlier, _ in answered[:-1]), default=0):
                self.order = row_order.RowOrder(self, sample, rows, answer, version)
        if self.order.restored and registered is not None:
            self.correction = self.correction or row_order.CORRECTION
        # The last answer repeats a row of the first.
        results = [fields for _, fields in answered[:-1]]
        self.json_outputs += json_outputs.without_option(results, version, self.loaded.classes)
        self.nested |= set(self.json_outputs)
        if self.loaded.keeps_json_types:
            self.output_types = output_types.types_in([fields for _, fields in answered], self.nested)
            output_types.check_sample(self.output_types)
            output_types.note_sparse(self.sparse)
        outputs = []
        for rows, fields in answered:
            names = [spec["name"] for spec in outputs] or fields
            answer = self.named({name: fields[name] for name in names if name in fields}, outputs, rows)
            self.require(names, answer)
            outputs = specify(self.tensors, answer, outputs, self.json_outputs)
            self.place(outputs, answer, rows)
        if registered is None and not version.precedes_a_model:
            json_outputs.check_sample(results, version, self.loaded.classes, self.loaded.json_outputs)
        for spec in outputs:
            if spec["name"] in self.json_outputs:
                continue
            if spec["name"] in self.loaded.float_outputs and "INT" in spec["datatype"]:
                spec["datatype"] = "FP64"
            if spec["name"] in self.loaded.float_outputs and self.output_types.get(spec["name"]) == set():
                # The sample has given only None.
                spec["datatype"], self.output_types[spec["name"]] = "FP64", {"numbers"}
            if spec["name"] in self.loaded.double_outputs:
                spec["datatype"] = "FP64"
            if spec["name"] in self.loaded.open_outputs:
                spec["shape"][1] = -1
            classes = self.loaded.classes.get(spec["name"])
            if classes and spec["shape"] == [-1, len(classes)]:
                spec["classes"] = classes
        # A version that maps its outputs has not registered the model's own.
        if registered is None or not registered["outputs"]:
            return outputs
        # Earlier releases gave some models fewer outputs.
        self.unregistered = {spec["name"] for spec in outputs} - {spec["name"] for spec in registered["outputs"]}
        return registered_outputs(outputs, registered["outputs"])

    def declare_keys(self, names, registered):
        """The keys that the sample has given are the outputs, and any result may lack them."""
        self.sparse |= set(names)
        if self.loaded.open_keys == "floats":
            self.loaded = dataclasses.replace(self.loaded, float_outputs=names)
        elif self.loaded.open_keys == "json" and registered is None:
            self.json_outputs += names

    def as_request(self, sample):
        """Number of rows, and what `predict` gets for a request with the rows of the sample."""
        return self.request_of(self.form.parts(sample), slice(None))

    def request_of(self, tensors, rows):
        parts = {name: part[rows] for name, part in tensors.items()}
        absent = [place for place, name in enumerate(parts) if name in self.form.optional and not len(parts[name])]
        return self.read(self.place(self.inputs, parts), {"absent": absent} if absent else {})

    def specify_scores(self, sample):
        """The outputs that are computed only on request, by their names."""
        scores = {}
        for name, score in self.loaded.scores.items():
            with contextlib.suppress(Exception):
                _, *inner = self.tensors.shape(self.tensors.tensor(score(self.as_request(sample)[1])))
                scores[name] = {"name": name, "datatype": "FP64", "shape": [-1, *inner]}
        return scores

    def describe(self, plan, **further):
        """Sends names, types and shapes, and then the rows of the sample."""
        rules = {"accepts_null": True, "is_table": self.form.is_table, "parameters": list(self.loaded.parameters)}
        rules["text_parameters"] = list(self.loaded.text_parameters)
        rules["takes_any_parameter"] = self.loaded.takes_any_parameter
        rules["scores"] = {name: spec["shape"] for name, spec in self.scores.items()}
        binary = (one.label for one in getattr(self.form, "columns", ()) if one.kind == "bytes")
        rules["binary"] = list(map(str, binary)) if self.loaded.mlflow_form else []
        times = (one.label for one in getattr(self.form, "columns", ()) if one.kind in ("date", "datetime"))
        rules["times"] = list(map(str, times))
        rules["zones"] = {str(one.label): one.zone_name for one in getattr(self.form, "columns", ()) if one.kind == "datetime"}
        rules["categories"] = self.categories()
        rules["is_sample_made_up"] = self.loaded.is_sample_made_up
        rules["absent_as"] = self.loaded.absent_as
        ignored = set(self.loaded.ignored)
        rules["ignored"] = [at for at, spec in enumerate(self.inputs) if spec["optional"] and spec["name"] in ignored]
        facts = {"input_rules": rules, "may_mix_rows": self.loaded.doubt, "correction": self.correction}
        facts["mlflow_form"] = self.loaded.mlflow_form and self.loaded.mlflow_form()
        facts["json_outputs"] = [spec["name"] for spec in self.outputs if spec["name"] in self.json_outputs]
        facts["has_json_extras"] = bool(self.loaded.open_keys)
        facts["feature_names"] = list(self.loaded.feature_names)
        facts |= versions.described(self.loaded.faults, self.loaded.details)
        # Nodes of 88d54233a need this key in a compiled file.
        facts["warnings"] = []
        facts["packages"] = versions.in_use()
        facts["environment"] = versions.environment
        facts["has_own_threads"] = self.loaded.has_own_threads
        facts["is_stateless"] = self.loaded.is_stateless or self.loaded.declares_no_state
        takes_probes = self.loaded.takes_probes
        facts["refuses_probes"] = not (facts["is_stateless"] if takes_probes is None else takes_probes)
        facts["trained_rows"] = self.trained_rows
        facts["plan"] = plan
        self.wire.send(ANSWER, json.dumps({"inputs": self.inputs, "outputs": self.outputs, **facts, **further}).encode())
        self.wire.send(ANSWER, self.place(self.inputs, self.sample))

    def categories(self):
        """The known texts of each input that has some, by its place."""
        columns = getattr(self.form, "columns", ())
        of_types = {str(one.label): list(getattr(one.dtype, "categories", ())) for one in columns}
        found = {}
        for place, spec in enumerate(self.inputs):
            known = self.loaded.categories.get(spec["name"]) or of_types.get(spec["name"], ())
            texts = [text.encode(errors="replace").decode() for text in known if isinstance(text, str)]
            if spec["datatype"] == "BYTES" and texts and sum(map(len, texts)) <= CATEGORY_LETTERS_MAX:
                found[place] = texts
        return found

    def answer(self, run):
        """Kind and contents of the answer to a run."""
        size = self.form_of_run.size
        extras = json.loads(run[size:]) if len(run) > size else {}
        if not extras.get("is_quiet"):
            return self.answer_with(run, extras)
        with process.without_output():
            return self.answer_with(run, extras)

    def answer_with(self, run, extras):
        try:
            rows, request = self.read(run, extras)
            parameters = extras.get("parameters")
            answer = self.predict(request, json.loads(parameters)) if parameters else self.predict(request)
            # `predict` may have changed the rows.
            scores = {name: self.loaded.scores[name](self.read(run, extras)[1]) for name in extras.get("scores", ())}
        except WrongInput as error:
            return WRONG_INPUT, errors.reply(error)
        except BaseException as error:
            if status := errors.declined_status(error):
                return DECLINED[status], errors.declined_reply(error)
            if blame := errors.blame(error):
                self.wire.send(BLAME, blame)
            traceback = errors.traceback_of(error)[-TRACEBACK_CHARACTERS_MAX:]
            self.wire.send(TRACEBACK, traceback.encode(errors="backslashreplace"))
            return REFUSED if isinstance(error, errors.OF_THE_REQUEST) else FAILED, errors.reply(error)
        try:
            fields = answers.fields_of(self.order.restore(answer), self.sparse)
            return ANSWER, self.place_answer(fields, scores, rows, bool(parameters))
        except NotServable as error:
            return FAILED, errors.reply(error)
        except Exception as error:
            return FAILED, errors.reply(error, "what predict gave cannot be sent: ")

    def place_answer(self, fields, scores, rows, has_parameters):
        """Writes the outputs, then the scores, and then the fields that the sample did not produce."""
        outputs = list(map(with_open_lengths, self.outputs)) if has_parameters else self.outputs
        names = [spec["name"] for spec in outputs]
        self.require(names, fields)
        declared = {name: fields.pop(name) for name in names}
        if self.loaded.keeps_json_types:
            checked = declared if self.loaded.open_keys else declared | fields
            output_types.check(output_types.types_in([checked], self.nested), self.output_types)
        if not scores and not fields:
            return self.place(outputs, self.named(declared, outputs, rows), rows)
        extra = {name: values for name, values in fields.items() if name not in self.unregistered}
        texts = answers.extra_texts(extra, rows, keeps_strings=not self.loaded.open_keys)
        specs = [*outputs, *(self.scores[name] for name in scores)]
        specs += [{"name": name, "datatype": "BYTES", "shape": [-1]} for name in texts]
        tensors = self.named(declared | scores, outputs, rows)
        tensors |= {name: self.tensors.of_objects(one) for name, one in texts.items()}
        placed = self.place(specs, tensors, rows)
        self.wire.send(EXTRA_NAMES, json.dumps(list(texts)).encode())
        return placed

    def require(self, names, fields):
        if lacking := next((name for name in names if name not in fields), None):
            # A model may make the names of its results from the request.
            raise NotServable(
                f"predict gave {', '.join(fields)}, and not '{lacking}' as for the sample",
                f"predict did not give '{lacking}', as it did for the sample",
            )

    def read(self, run, extras):
        """Number of rows, and what `predict` gets."""
        numbers = self.form_of_run.unpack_from(run)
        memory = self.wire.memory
        if self.is_block and not extras:
            # Each column has an offset, a size, a rank and a length. The columns must lie side by side.
            offset, size, _, rows = numbers[:4]
            count, datatype = len(self.inputs), self.inputs[0]["datatype"]
            side_by_side = tuple(range(offset, offset + count * size, size)) if size else (offset,) * count
            if numbers[0::4] != side_by_side or numbers[1::4] != (size,) * count or numbers[3::4] != (rows,) * count:
                raise WrongInput("all columns must have the same number of rows")
            check_bounds(self.inputs[0], len(memory) - offset, count * size, (count, rows))
            block = self.tensors.read(memory, datatype, False, offset, count * size, (count, rows))
            return rows, self.form.build_from_block(block)
        parts, rows, end = [], 0, 0
        absent, floats, packed = extras.get("absent", ()), extras.get("floats", ()), extras.get("packed")
        for place, (spec, has_texts) in enumerate(zip(self.inputs, self.has_texts)):
            begin, end = end, end + 3 + numbers[end + 2]
            offset, size, _, *shape = numbers[begin:end]
            if place in absent:
                parts.append(None)
                continue
            if place in floats:
                spec = {**spec, "datatype": "FP64"}
            rows = shape[0]
            if packed and (packing := packed.get(str(place))):
                parts.append(self.unpacked(place, packing, offset, size, rows))
                continue
            check_bounds(spec, len(memory) - offset, size, shape)
            try:
                parts.append(self.tensors.read(memory, spec["datatype"], has_texts, offset, size, shape))
            except UnicodeDecodeError as error:
                if not self.form.is_table:
                    raise WrongInput(f"input '{spec['name']}' takes text, and this is not UTF-8") from error
                # MISSING_TEXT is not UTF-8 either. A table tells the two apart.
                parts.append(self.tensors.read(memory, "BYTES", False, offset, size, shape))
        return rows, self.form.build(parts)

    def unpacked(self, place, packing, offset, size, rows):
        from .packed import unpack

        if not hasattr(self.form, "columns"):
            raise WrongInput(f"input '{self.inputs[place]['name']}' takes neither gaps here nor uneven lists")
        elements = self.tensors.read(self.wire.memory, "BYTES", False, offset, size, (rows,))
        return unpack(elements, packing, self.form.columns[place])

    def named(self, answer, specs=(), rows=None):
        """Converts the values of each output to a tensor. That of a single row may lack its axis, as after `squeeze`."""
        named = {}
        ranks = {spec["name"]: len(spec["shape"]) for spec in specs} if rows == 1 else {}
        for name, values in answer.items():
            if name in self.nested:
                named[name] = self.tensors.of_objects(answers.as_json_texts(name, values))
                continue
            try:
                named[name] = self.tensors.tensor(values)
                if len(self.tensors.shape(named[name])) + 1 == ranks.get(name):
                    named[name] = self.tensors.tensor([values])
            except ValueError as error:
                raise NotServable(f"'{name}' cannot be sent, and {RAGGED}: {error}") from error
            except (TypeError, RecursionError) as error:
                raise NotServable(f"'{name}' cannot be sent: {error}") from error
        return named

    def place(self, specs, parts, rows=None):
        """Writes tensors into the memory. Those of an answer must have the number of rows that was asked for."""
        placed = []
        for spec in specs:
            name, datatype = spec["name"], spec["datatype"]
            shape = self.tensors.shape(parts[name])
            if rows is not None and shape[:1] != (rows,):
                raise NotServable(f"predict gave '{name}' of shape {shape} for {rows} rows")
            if not fits(shape, spec):
                raise NotServable(
                    f"predict gave '{name}' of shape {shape}, and {spec['shape']} for the sample; "
                    f"lengths that change need `samples`, a list with one of each, and {RAGGED}"
                    + ("" if rows is None else f" or if the push has `--json-outputs {name}`")
                )
            try:
                placed.append((self.tensors.raw(parts[name], datatype, b"" if rows is None else MISSING_TEXT), shape))
            except TypeError as error:
                raise NotServable(f"'{name}' cannot be sent: {error}") from error
        return self.wire.place(placed)


def with_open_lengths(spec):
    """A parameter such as a horizon may change the length of an output, unless its columns stand for classes."""
    return spec if "classes" in spec else {**spec, "shape": [-1] * len(spec["shape"])}


def registered_inputs(found, registered):
    wanted = [(stored["name"], stored["data_type"]) for stored in registered]
    if [(spec["name"], spec["datatype"]) for spec in found] != wanted:
        raise NotServable(NOT_AS_REGISTERED)
    return [{**spec, "optional": stored["optional"]} for spec, stored in zip(found, registered)]


def registered_outputs(found, registered):
    by_name = {spec["name"]: spec for spec in found}
    if not all(stored["name"] in by_name for stored in registered):
        raise NotServable(NOT_AS_REGISTERED)
    return [{**by_name[stored["name"]], "datatype": stored["data_type"]} for stored in registered]


def is_json(name, values, registered):
    """Whether an output has one JSON text for each row. A stored version keeps the shape that it has."""
    stored = next((spec for spec in (registered or {}).get("outputs", ()) if spec["name"] == name), None)
    return (stored is None or len(stored["shape"]) == 1) and answers.is_nested(values)


def has_list_of_texts(answer):
    outputs = answer.values() if isinstance(answer, dict) else [answer]
    lists = [values for values in outputs if isinstance(values, (list, tuple))]
    return any(isinstance(value, (str, bytes)) for values in lists for value in values)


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
