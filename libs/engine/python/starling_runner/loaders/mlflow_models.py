"""Loads an MLflow model. Its signature decides the inputs, their types and the params. Its example decides whether it
gets a DataFrame, a list or a dict, and supplies the rows that are tried. Without a signature, an estimator of a known
library describes its inputs itself."""

import json
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy
import pandas

from ..errors import NotServable, WrongInput, declined_status
from ..loaded import SAMPLE_NEEDED, Call, Loaded, Version, class_names
from ..serving.answers import is_record
from ..serving.columns import Column, Table
from ..serving.json_values import is_missing
from . import independence, samples
from .estimators import best_of_search, feature_names, named_features, probability_outputs
from .features import Feature, feature_order, same_name
from .mlflow_estimators import Unsigned, is_like_sample
from .sample_names import Names

# Kinds of columns by MLflow's names. The others are numbers.
KINDS = {"string": "text", "binary": "bytes", "datetime": "datetime"}
MADE_UP = {"text": "a", "bytes": b"a", "datetime": pandas.Timestamp("2020-01-01"), "json": {}}
FORM_CORRECTED = "it now gets its input in the form of its example"
# MLflow's codes for an input that does not fit the signature.
INPUT_ERRORS = ("INVALID_PARAMETER_VALUE", "SCHEMA_ENFORCEMENT_FAILED")


def ways_to_call(version: Version) -> Iterator[Callable[[], Loaded]]:
    import mlflow.pyfunc

    model = mlflow.pyfunc.load_model(".")
    metadata, through_mlflow = model.metadata, ways_through_mlflow(model, version)
    method = metadata.flavors.get("python_function", {}).get("predict_fn", "predict")
    if metadata.get_input_schema() is not None or metadata.get_params_schema():
        return through_mlflow
    estimator, example = estimator_in(model), model.input_example
    if method not in independence.MLFLOW_METHODS or not hasattr(estimator, method) or not is_like_sample(example):
        return through_mlflow
    unsigned = Unsigned(estimator, method, example, plain_call(model).float_outputs, answer_form)
    return unsigned.ways_to_call(version, through_mlflow)


def ways_through_mlflow(model: Any, version: Version) -> Iterator[Callable[[], Loaded]]:
    schema = model.metadata.get_input_schema()
    try:
        features = named_features(estimator_in(model))
        categorical = [f"its feature '{feature.name}'" for feature in features.values() if feature.is_categorical]
    except NotServable:
        features, categorical = {}, ["one of its features (see `pandas_categorical` or `feature_types`)"]
    columns = [
        for_feature(column, features[name]) if (name := same_name(column.label)) in features else column
        for column in declared_columns(schema)
    ]
    kinds = {str(column.label): column.kind for column in columns}
    try:
        names = Names(list(kinds) or [str(feature.name) for feature in features.values()], keeps_spaces=not kinds)
        sample = samples.read(lambda name, _: kinds[name] in ("text", "bytes") if name in kinds else None, names)
    except NotServable:
        # Earlier releases ignored every sample but sample.csv and sample.json.
        if version.registered is None:
            raise
        sample = None
    example = model.input_example if sample is None else sample
    known = {name: features[same_name(name)].known_texts() for name in kinds if same_name(name) in features}
    base = replace(plain_call(model), categories={name: one.known_texts() for name, one in features.items()} | known)
    if example is None:
        base = replace(
            base, advice=f"it was logged without an input_example, and fails on made-up rows; {SAMPLE_NEEDED}"
        )

    def as_before() -> Loaded:
        rows = samples.read_with_pandas()
        return replace(base, samples=[model.input_example if rows is None else rows])

    def refuse_categories() -> Loaded:
        raise NotServable(
            f"{categorical[0]} is a category of pandas, which MLflow's signature has no type for; push the library's "
            "own model file"
        )

    if categorical:
        # This is the reason that is shown if none of the following ways works.
        yield refuse_categories
    if example is None and schema is None:
        raise NotServable(f"it was logged with neither a signature nor an input_example; {SAMPLE_NEEDED}")
    if schema is not None and schema.is_tensor_spec() and not hasattr(example, "columns"):
        ways = for_tensors(replace(base, call=call_of(model)), schema, example)
    else:
        ways = for_columns(base, model, columns, example)
    for way in ways:
        yield partial(with_probabilities, way, model, version)
        yield way
    if example is not None:
        yield as_before


def plain_call(model: Any) -> Loaded:
    from mlflow.exceptions import MlflowException

    schema = model.metadata.get_params_schema()
    specs = {spec.name: spec for spec in (schema.params if schema else ())}

    form = "values"

    def predict(rows: Any, parameters: dict[str, Any] | None = None) -> Any:
        nonlocal form
        params = {name: checked_param(specs[name], value) for name, value in (parameters or {}).items()}
        try:
            answer = model.predict(rows, params=params) if params else model.predict(rows)
        except MlflowException as error:
            if error.error_code not in INPUT_ERRORS or declined_status(error):
                raise
            # The message begins with all rows.
            raise ValueError(str(error).rpartition("'. Error: ")[2]) from error
        form = answer_form(answer)
        return answer

    outputs = model.metadata.get_output_schema()
    floats = [spec.name or "output" for spec in (outputs.inputs if outputs else ()) if is_float(spec.type)]
    doubt = independence.doubt_about_mlflow(model)
    texts = [name for name, spec in specs.items() if getattr(spec.dtype, "name", "") == "string" and spec.shape is None]
    loaded = Loaded((), predict, doubt, parameters=list(specs), text_parameters=texts)
    return replace(loaded, float_outputs=floats, mlflow_form=lambda: form)


def answer_form(answer: Any) -> str:
    """The form decides how `/invocations` writes the predictions, as it does in MLflow's own server."""
    if isinstance(answer, pandas.Series):
        return f"series:{0 if answer.name is None else answer.name}"
    if isinstance(answer, pandas.DataFrame) or isinstance(answer, list) and answer and is_record(answer[0]):
        return "records"
    if is_record(answer):
        return "columns"
    return "value" if numpy.isscalar(answer) else "values"


def is_float(declared: Any) -> bool:
    return str(getattr(declared, "name", "")).startswith(("double", "float"))


def checked_param(spec: Any, value: Any) -> Any:
    """A request parameter is a single value, so a list or an object comes as JSON text."""
    from mlflow.exceptions import MlflowException

    try:
        is_nested = spec.shape is not None or hasattr(spec.dtype, "properties")
        return spec.validate_param_spec(json.loads(value) if is_nested and isinstance(value, str) else value, spec)
    except (MlflowException, ValueError) as error:
        raise WrongInput(f"parameter '{spec.name}' does not fit the signature of the model: {error}") from error


def declared_columns(schema: Any) -> list[Column]:
    """Empty if the signature has tensors, or there is none."""
    if schema is None or schema.is_tensor_spec():
        return []
    if holds_objects(schema):
        return [column_of(field.name, field.dtype, not field.required) for field in schema.inputs[0].type.properties]
    specs = enumerate(schema.inputs)
    return [
        column_of(place if spec.name is None else spec.name, spec.type, getattr(spec, "required", True) is False)
        for place, spec in specs
    ]


def holds_objects(schema: Any) -> bool:
    """Whether each row is one object, as for a `predict` that takes a list of pydantic models."""
    return len(schema.inputs) == 1 and schema.inputs[0].name is None and hasattr(schema.inputs[0].type, "properties")


def column_of(label: Any, declared: Any, optional: bool) -> Column:
    depth = 0
    while type(declared).__name__ in ("Array", "SparkMLVector"):
        declared, depth = declared.dtype, depth + 1
    kind = KINDS.get(declared.name, "number") if hasattr(declared, "to_numpy") else "json"
    if kind == "json" or depth and kind not in ("number", "text"):
        return Column(label, "json", missing=None, optional=optional)
    if kind == "text" and not depth:
        # MLflow's own server gives None for null, in a column of objects.
        return Column(label, kind, missing=None, optional=optional)
    stored = declared.to_numpy() if kind == "number" else None
    dtype = numpy.dtype("datetime64[ns]") if kind == "datetime" else None
    return Column(label, kind, stored, dtype, optional=optional, depth=depth, has_open_lengths=depth > 0)


def for_feature(column: Column, feature: Feature) -> Column:
    """The estimator of a known library gets a missing text in the form that its imputer or encoder expects."""
    return replace(column, missing=feature.missing)


def for_columns(base: Loaded, model: Any, columns: list[Column], example: Any) -> Iterator[Callable[[], Loaded]]:
    schema, logged = model.metadata.get_input_schema(), model.input_example
    has_names = any(isinstance(column.label, str) for column in columns)
    if is_records(logged) or schema is not None and columns and holds_objects(schema):
        rows = made_up_rows(columns) if example is None else pandas.DataFrame(example)
        yield lambda: as_table(calling(base, records_of), columns if has_names else [], rows)
    elif isinstance(logged, dict):
        if example is logged and all(is_values(values) for values in logged.values()):
            as_lists = calling(base, lambda rows: {name: like(logged[name], values) for name, values in rows.items()})
            yield lambda: replace(as_lists, samples=[logged])
        rows = pandas.DataFrame([example]) if example is logged else example
        yield lambda: as_table(row_by_row(base, records_of), columns if has_names else [], rows)
    elif isinstance(logged, list) or logged is None and len(columns) == 1 and not has_names:
        if hasattr(example, "columns"):
            yield lambda: as_table(calling(base, values_of), [], example)
        else:
            values = made_up_rows(columns)[0].tolist() if example is None else example
            yield lambda: replace(calling(base, numpy.ndarray.tolist), samples=[values])
    elif example is logged and numpy.isscalar(logged):
        yield lambda: replace(row_by_row(base, numpy.ndarray.tolist), samples=[[logged, logged]])
    elif example is None or hasattr(example, "columns"):
        rows = made_up_rows(columns) if example is None else example
        if has_names or schema is None:
            base = replace(base, call=call_of(model, [column.label for column in columns]))
        yield lambda: as_table(base if has_names else in_feature_order(base, model, rows), columns, rows)
    else:
        yield lambda: as_array(base, example)


def is_records(example: Any) -> bool:
    return isinstance(example, list) and bool(example) and all(isinstance(row, dict) for row in example)


def is_values(values: Any) -> bool:
    return isinstance(values, (list, numpy.ndarray)) and not any(isinstance(value, dict) for value in values)


def like(example: Any, values: Any) -> Any:
    return values.tolist() if isinstance(example, list) else values


def values_of(rows: Any) -> Any:
    return (rows.iloc[:, 0] if rows.shape[1] == 1 else rows).to_numpy().tolist()


def records_of(rows: Any) -> list[dict[str, Any]]:
    """A missing value is left out, as in the JSON that MLflow's own server takes."""
    given = ({name: cell for name, cell in row.items() if not is_missing(cell)} for row in rows.to_dict("records"))
    return [
        {name: cell.tolist() if isinstance(cell, numpy.ndarray) else cell for name, cell in row.items()}
        for row in given
    ]


def calling(base: Loaded, convert: Callable[[Any], Any]) -> Loaded:
    def predict(rows: Any, *parameters: Any) -> Any:
        return base.predict(convert(rows), *parameters)

    return replace(base, predict=predict, correction=FORM_CORRECTED, call=None)


def row_by_row(base: Loaded, split: Callable[[Any], Any]) -> Loaded:
    """For a model whose example is a single value or a single record."""

    def only_row(answer: Any) -> Any:
        if hasattr(answer, "columns"):
            answer = answer.to_dict("records")
        is_rows = isinstance(answer, (list, numpy.ndarray, pandas.Series)) and len(answer) == 1
        return next(iter(answer)) if is_rows else answer

    def predict(rows: Any, *parameters: Any) -> Any:
        return [only_row(base.predict(row, *parameters)) for row in split(rows)]

    def form() -> str:
        of_row = base.mlflow_form() if base.mlflow_form else "values"
        return "record" if of_row == "columns" else of_row

    return replace(base, predict=predict, doubt=None, is_declared=not base.is_stateless, mlflow_form=form)


def as_table(base: Loaded, declared: list[Column], rows: Any) -> Loaded:
    """The inputs have the order of the example. Its columns that the signature lacks are optional, because MLflow
    ignores them."""
    found = Table.of(rows).columns
    if declared and not any(isinstance(column.label, str) for column in declared):
        declared = [replace(column, label=label) for column, label in zip(declared, rows.columns, strict=False)]
    by_label = {column.label: column for column in declared}
    lacking = [column for column in declared if column.label not in rows]
    if required := [str(column.label) for column in lacking if not column.optional]:
        raise NotServable(f"the sample lacks these columns of the signature: {', '.join(required)}")
    columns = [by_label.get(column.label, replace(column, optional=bool(declared))) for column in found]
    return replace(base, samples=[rows], form=Table(columns + lacking))


def in_feature_order(base: Loaded, model: Any, rows: Any) -> Loaded:
    """Without names in the signature, MLflow hands the columns on in the order in which they come."""
    estimator = estimator_in(model)
    order = feature_order(feature_names(estimator, best_of_search(estimator)), rows)
    if order is None or len(order) != rows.shape[1] or order == list(rows.columns):
        return base
    return replace(calling(base, lambda rows: rows[order]), correction="its features now have the order of the model")


def made_up_rows(columns: list[Column]) -> Any:
    def cell(column: Column) -> Any:
        value = column.stored.type(1).item() if column.kind == "number" else MADE_UP[column.kind]
        for _ in range(column.depth):
            value = [value]
        return value

    return pandas.DataFrame({column.label: [cell(column)] * 2 for column in columns if not column.optional})


def for_tensors(base: Loaded, schema: Any, example: Any) -> Iterator[Callable[[], Loaded]]:
    specs = {spec.name: spec for spec in schema.inputs}
    if example is None:
        example = {
            name: numpy.ones([2 if axis < 0 else axis for axis in spec.shape], spec.type)
            for name, spec in specs.items()
        }
        example = example.get(None, example)
    if hasattr(example, "toarray"):
        yield lambda: as_array(base, example)
        return

    def typed(values: Any, spec: Any, is_longer: bool) -> Any:
        array = numpy.asarray(values, object if spec.type.kind in "OSU" else spec.type)
        for axis, length in enumerate(spec.shape):
            if is_longer and axis > 0 and length < 0:
                array = numpy.concatenate([array, array], axis)
        return array

    def sample(is_longer: bool) -> Any:
        if isinstance(example, dict):
            return {name: typed(values, specs[name], is_longer) for name, values in example.items()}
        return typed(example, schema.inputs[0], is_longer)

    if any(length < 0 for spec in specs.values() for length in spec.shape[1:]):
        # A second sample shows which axes of the outputs are open too.
        yield lambda: replace(base, samples=[sample(False), sample(True)])
    yield lambda: replace(base, samples=[sample(False)])


def as_array(base: Loaded, example: Any) -> Loaded:
    if not hasattr(example, "toarray"):
        return replace(base, samples=[example])
    # XGBoost takes the entries that a sparse matrix lacks for missing values, and not for zeros.
    return replace(calling(base, type(example)), samples=[example.toarray()])


def estimator_in(model: Any) -> Any:
    """None unless MLflow only hands the input on to the estimator of a known library."""
    if model.metadata.flavors.get("python_function", {}).get("loader_module") not in independence.MLFLOW_FLAVORS:
        return None
    try:
        return model.get_raw_model()
    except (AttributeError, NotImplementedError):
        return None


def call_of(model: Any, names: Sequence[Any] = ()) -> Call | None:
    """MLflow hands on the columns that its signature names, in that order."""
    estimator = estimator_in(model)
    method = model.metadata.flavors.get("python_function", {}).get("predict_fn", "predict")
    if estimator is None or method not in ("predict", "predict_proba") or model.metadata.get_params_schema():
        return None
    return Call(estimator, names, method=method, enforced=names, is_through_mlflow=True)


def with_probabilities(way: Callable[[], Loaded], model: Any, version: Version) -> Loaded:
    """MLflow's `predict` gives only the labels of a classifier."""
    loaded, estimator, schema = way(), estimator_in(model), model.metadata.get_input_schema()
    method = model.metadata.flavors.get("python_function", {}).get("predict_fn", "predict")
    if method == "predict_proba":
        return replace(loaded, classes={"output": class_names(estimator)})
    is_converted = loaded.correction is not None
    if method != "predict" or not hasattr(estimator, "predict_proba") or is_converted:
        return loaded
    if not version.may_add("probabilities"):
        return loaded
    names = schema.input_names() if schema is not None and schema.has_input_names() else None

    def predict(rows: Any, *parameters: Any) -> dict[str, Any]:
        output = loaded.predict(rows, *parameters)
        features = rows if names is None else rows[[name for name in names if name in rows]]
        return {"output": output, **probability_outputs(estimator.predict_proba(features))}

    return replace(loaded, predict=predict, classes={"probabilities": class_names(estimator)})
