"""The result of loading a model, and the facts about its version that decide how it is loaded."""

import json
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from . import versions
from .errors import RUNNER, Misfit, NotServable

# The node writes this file beside this package. The path is absolute, because a model may change its working folder.
VERSION_FILE = os.path.join(os.path.dirname(os.path.abspath(RUNNER)), "version.json")
SAMPLE_NEEDED = (
    "give rows like those that it was trained on: by `--sample FILE` at the push, or as sample.csv in a folder with it"
)


@dataclass(frozen=True)
class Version:
    # The signature that the version was registered with; None for a new push or a local file.
    registered: dict[str, Any] | None = None
    # For a push, the lowest feature level in the cluster; else that of this release.
    lowest_level: int = 21
    # The unpacked folder of a registered version, which the node deletes with the version.
    stored_at: str | None = None
    # False if a peer may be serving the version in the environment that its files describe.
    may_fall_back: bool = True
    # `name==version` for each package of the environment that its push has installed; None if it has installed none.
    packages: list[str] | None = None
    # False for local commands, which only warn if they cannot have those packages.
    is_node: bool = False
    # Whether another part of a chain runs before or after the pickles.
    follows_a_model: bool = False
    precedes_a_model: bool = False
    # The option of that name: outputs that have one JSON value for each row.
    json_outputs: Sequence[str] = ()
    # The lists `json` and `tensors` of `OutputForms` in json_outputs.rs. None if only the option counts.
    output_forms: dict[str, list[str]] | None = None
    # For a class of MLServer: its settings file, and the name of the model on a node.
    mlserver_settings: str | None = None
    model: str | None = None

    @classmethod
    def read(cls) -> "Version":
        with open(VERSION_FILE, "rb") as file:
            return cls(**json.load(file))

    @property
    def inputs(self) -> list[dict[str, Any]]:
        """The registered inputs; empty for a new push, and behind another part of a chain."""
        return list(self.registered["inputs"]) if self.registered else []

    def require_level(self, level: int, subject: str) -> None:
        """Refuses a push that some nodes would fail to load. `subject` completes "cannot serve"."""
        if self.lowest_level < level:
            raise NotServable(f"some nodes run a release that cannot serve {subject}; upgrade all nodes first")

    def refuse_or_warn(self, refusal: str, warning: str) -> None:
        """For a fault that earlier releases have accepted, so that stored versions may have it."""
        if self.registered is None:
            raise Misfit(refusal)
        versions.fault(warning)

    def may_add(self, output: str) -> bool:
        """Whether the model gets an output that earlier releases did not give it."""
        if self.registered is None:
            return True
        outputs = self.registered["outputs"]
        return not outputs or any(spec["name"] == output for spec in outputs)


@dataclass(frozen=True)
class Call:
    """How rows reach a fitted estimator, which its export must repeat."""

    model: Any
    # Labels of the columns in the order in which it gets them; empty for the order of the inputs.
    order: Sequence[Any] = ()
    # The `Feature` of each column by its label, where the model describes one. A matrix has places for labels.
    features: dict[Any, Any] = field(default_factory=dict)
    # The method that gives the output `output`.
    method: str = "predict"
    # Labels of the columns whose types MLflow enforces.
    enforced: Sequence[Any] = ()
    # Whether MLflow checks the rows before the estimator gets them.
    is_through_mlflow: bool = False
    # Whether it gets its only column as a list of texts, and not as a table.
    takes_texts: bool = False
    # Whether it gets a dict for each row.
    takes_records: bool = False
    # Whether it gets its table as a matrix of objects.
    takes_objects: bool = False
    # The library of its last step, if that is a booster's own file.
    library: str | None = None
    # The `Ending` with the steps that follow the model, if there are any.
    ending: Any = None


@dataclass(frozen=True)
class Loaded:
    """One way to call a model. A loader may offer several, and the first one that answers its sample is used."""

    samples: Sequence[Any]
    # Takes rows in the form of the samples and, if the request has any, a dict of parameters.
    predict: Callable[..., Any]
    # Reason why `predict` may mix the rows of a call; None if it is known or declared not to.
    doubt: str | None
    # Converts between tensors and rows; None for the form that the first sample has.
    form: Any = None
    # The classes that the columns of an output stand for, by the name of the output.
    classes: dict[str, list[Any]] = field(default_factory=dict)
    # Names of the request parameters that `predict` takes.
    parameters: Sequence[str] = ()
    # Those of them that it declares as text.
    text_parameters: Sequence[str] = ()
    # Whether it takes all that are not meant for the server.
    takes_any_parameter: bool = False
    # Outputs that the model declares as floating-point, whatever its answers to the sample are.
    float_outputs: Sequence[str] = ()
    # Outputs that the model declares with types that only JSON can hold. They count as `Version.json_outputs`.
    json_outputs: Sequence[str] = ()
    # Outputs that the model declares for only some of its results.
    sparse_outputs: Sequence[str] = ()
    # Whether its results are plain values, whose types of JSON must reach the caller.
    keeps_json_types: bool = False
    # Outputs that are FP64, although the model gives narrower floats.
    double_outputs: Sequence[str] = ()
    # Outputs whose second axis has a length that depends on the parameters.
    open_outputs: Sequence[str] = ()
    # Reason why answers may differ from those of an earlier release.
    correction: str | None = None
    # Goes before the error if the model fails on a sample that was made up.
    advice: str | None = None
    # Names the form of the latest answer of an MLflow model; see MLFLOW_FORM_PARAMETER in respond.rs.
    mlflow_form: Callable[[], str] | None = None
    # Names of the features, in the order of the training data; empty if they are unknown.
    feature_names: Sequence[str] = ()
    # The categories of text inputs, by the name of the input.
    categories: dict[str, list[Any]] = field(default_factory=dict)
    # Names of the optional inputs that the model never reads.
    ignored: Sequence[str] = ()
    # None if the model is called in a way that cannot be exported.
    call: Call | None = None
    # Reason why a model.py cannot be exported, if its loader knows one.
    export_obstacle: str | None = None
    # A tensor for each input, with rows for which `predict` is known to answer as the library does.
    reference_rows: Sequence[Any] = ()
    # Labels of the columns whose categories do not reach the model as it has learned them.
    misread: Sequence[Any] = ()
    # Like `versions.fault` and `versions.detail`, but they count only if this way of calling the model is chosen.
    faults: Sequence[str] = ()
    details: Sequence[str] = ()
    # The same for `trained.refuse_unless_compared`. All three name versions and columns, never values.
    problems: Sequence[str] = ()
    # Whether one call keeps all the threads of its process busy.
    has_own_threads: bool = False
    # Whether `doubt` is None only because the user's code says so, or gets one row in each call. Such code may keep
    # state between calls.
    is_declared: bool = False
    # Whether its model.py sets `stateless = True`: `predict` keeps nothing between calls, and changes no fitted object.
    declares_no_state: bool = False
    # Whether a node may call `predict` to check that the model still works; None if that depends on its state.
    takes_probes: bool | None = None
    # Outputs that are computed only on request, by their names. Each function takes rows like `predict`.
    scores: dict[str, Callable[[Any], Any]] = field(default_factory=dict)
    # For a model of records, the value of each input in a row that leaves it out; see `Substitute` in missing.rs.
    absent_as: dict[str, Any] = field(default_factory=dict)
    # If results are dicts without fixed keys, what their values are: "floats", "json" or "as sampled".
    open_keys: str | None = None
    # Whether the sample only has the right types, and no values like those of the training.
    is_sample_made_up: bool = False

    @property
    def is_stateless(self) -> bool:
        """Whether it consists of libraries' classes that are known to keep nothing between rows and calls."""
        return self.doubt is None and not self.is_declared


def class_names(model: Any) -> list[Any]:
    """The classes of a classifier with one target, as JSON values; empty for any other model."""
    classes = getattr(model, "classes_", None)
    if getattr(classes, "ndim", 0) != 1:
        return []
    return [name if isinstance(name, (str, int, float)) else str(name) for name in getattr(classes, "tolist", list)()]
