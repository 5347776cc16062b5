"""Makes one model of objects that were saved separately, in the order that the user has stated."""

import contextlib
import functools
import itertools
import shlex
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from ..errors import NotServable
from ..loaded import Loaded, Version
from . import (
    boosters,
    chains,
    column_plan,
    encoders,
    endings,
    estimators,
    features,
    given_names,
    independence,
    matrix_forms,
    step_links,
    trained,
)
from .column_steps import ForColumns
from .features import LISTED_MAX, Estimator, listed, same_name
from .step_links import USE_CODE

OF_LABELS = ("LabelEncoder", "LabelBinarizer", "MultiLabelBinarizer")
NOW_DENSE = "a step that gives other values for a sparse matrix now gets a dense one"
NOW_BY_NAME = "the steps behind its own code now get their columns by their names"
Ways = Iterator[Callable[[], Loaded]]


@dataclass(frozen=True)
class Step:
    name: str
    saved: Any
    # As the user wrote them, if it is for some columns only.
    columns: str | None = None
    # `dense` or `sparse`, if the user has put that before it.
    form: str | None = None
    # For a booster's own file: its library, and how it is called alone.
    library: str | None = None
    alone: Estimator | None = None
    # Whether a run of the earlier steps has shown that it gets its columns.
    is_observed: bool = False

    @property
    def is_booster(self) -> bool:
        """Whether it is one that no pipeline of scikit-learn can call."""
        return self.alone is not None or type(self.saved).__name__ == "Booster" and not hasattr(self.saved, "fit")


def ways_of_object(model: Any, version: Version) -> Ways:
    if estimators.is_time_series(model):
        from . import forecasters

        return forecasters.ways_to_call(model, version)
    return features.ways_to_call(estimators.described(model), version)


def ways_to_call(stated: Sequence[dict[str, Any]], version: Version) -> Ways:
    """`stated` is as `Step` in libs/engine/src/bundle/steps.rs has it."""
    steps = read_steps(stated, version)
    chains.check(steps[0].saved, steps[-1].saved, version)
    if chains.needs_transform(steps[-1].saved, version):
        from sklearn.preprocessing import FunctionTransformer

        steps.append(Step("features", FunctionTransformer()))
    body, tail = split(steps)
    last = body[-1]
    ending = None
    if len(steps) == 1 and not last.alone and not version.precedes_a_model:
        ways = ways_of_object(last.saved, version)
    else:
        model = joined(body, version)
        ending = endings.Ending.of([(one.name, one.saved) for one in tail], model, bool(last.alone)) if tail else None
        ways = features.ways_to_call(chains.adapt(ending.after(model) if ending else model, version), version)

    def prepare(way: Callable[[], Loaded]) -> Loaded:
        loaded = way()
        return replace(
            loaded,
            call=loaded.call and replace(loaded.call, library=last.library, ending=ending),
            doubt=loaded.doubt or independence.doubt_about(ending and ending.calibrator),
        )

    return (functools.partial(prepare, way) for way in ways)


def read_steps(stated: Sequence[dict[str, Any]], version: Version) -> list[Step]:
    read, steps, form = functools.cache(estimators.read_object), [], None
    for place, one in enumerate(stated):
        file, key = one["file"], one["key"]
        if not file and key in matrix_forms.BY_NAME:
            if form or place in (0, len(stated) - 1):
                raise NotServable("`dense` and `sparse` must each be between two saved steps")
            form = key
            continue
        if not file:
            step = Step(key, threshold_of(key))
        elif library := one.get("library"):
            alone = boosters.LOADERS[library](file, version)
            step = Step(file, alone.model, library=library, alone=alone)
        else:
            step = step_in(read(file), file, key, one.get("columns"))
        steps.append(replace(step, form=form))
        form = None
    # In a chain, the pickles on the other side of a network may use the other entries.
    if not version.follows_a_model and not version.precedes_a_model:
        files = dict.fromkeys(one["file"] for one in stated if one["file"] and one["key"] is not None)
        entries = {f"{file}#{key}": entry for file in files for key, entry in entries_of(read(file)).items()}
        refuse_unused(entries, steps, version)
    return steps


def refuse_unused(entries: dict[str, Any], steps: Sequence[Step], version: Version) -> None:
    """Refuses the transformers among the entries that are neither a step nor part of one."""
    used = set(map(id, encoders.objects_within([step.saved for step in steps]))) if entries else set()
    unused = {
        name: type(entry).__name__ in OF_LABELS
        for name, entry in entries.items()
        if is_estimator(entry) and hasattr(entry, "transform") and not hasattr(entry, "predict")
        if id(entry) not in used
    }
    if not unused:
        return

    complete = [name for name, is_of_labels in unused.items() if not is_of_labels]
    for step in steps:
        complete += filter(None, [step.form, step.name])
    complete += [name for name, is_of_labels in unused.items() if is_of_labels]
    trained.refuse_unless_compared(
        f"no step uses {listed(list(unused))}, a saved transformer. If predictions need it, name all steps in their "
        f"order, as in `--steps {shlex.quote(','.join(complete))}`. Otherwise save the file without it",
        version,
    )


def threshold_of(word: str) -> float:
    try:
        return float(word.partition("=")[2])
    except ValueError:
        raise NotServable(f"the step '{word}' needs a number, as in threshold=0.3") from None


def step_in(saved: Any, file: str, key: str | None, columns: str | None) -> Step:
    if key is None:
        refuse_collection(saved, file)
        return Step(file + (f"@{columns}" if columns else ""), saved, columns)
    entries, name = entries_of(saved), f"{file}#{key}"
    if key not in entries and "@" in key:
        key, _, columns = key.partition("@")
    if key not in entries:
        known = f"it has the estimators {listed(list(map(repr, candidates(saved))))}" if candidates(saved) else None
        raise NotServable(f"{file} has no entry '{key}'; {known or f'it holds a {type(saved).__name__}'}")
    if not is_estimator(entries[key]) and not endings.kind_of(entries[key]):
        raise NotServable(f"the step '{name}' is a {type(entries[key]).__name__}, and no estimator")
    return Step(name, entries[key], columns)


def split(steps: Sequence[Step]) -> tuple[Sequence[Step], Sequence[Step]]:
    """The steps up to the model, and those that follow it."""

    def transforms(step: Step) -> bool:
        return is_estimator(step.saved) and hasattr(step.saved, "transform")

    end = len(steps)
    while end > 1 and not steps[end - 1].columns and (kind := endings.kind_of(steps[end - 1].saved)):
        # Behind a transformer, a classifier of one feature is the model itself.
        if kind == "calibrator" and transforms(steps[end - 2]):
            break
        end -= 1
    body = steps[:end]
    for step in body:
        kind = type(step.saved).__name__
        if kind in OF_LABELS and not (step.columns and kind == "LabelEncoder"):
            cure = (
                f"name its column, as in `{step.name}@COLUMN`, or put it after the model"
                if kind == OF_LABELS[0]
                else ""
            )
            raise NotServable(
                f"the step '{step.name}' is a {kind}, which converts labels or a single column, and not rows; "
                f"{cure or f'leave it out, or {USE_CODE}'}"
            )
        if len(steps) > 1 and not is_estimator(step.saved):
            raise NotServable(
                f"the step '{step.name}' is a {kind}, and no estimator; a threshold or names follow the model"
            )
    for step in itertools.filterfalse(transforms, body[:-1]):
        raise NotServable(
            f"the step '{step.name}' has no `transform`, so it can only be the last; name the steps in the order in "
            "which they run"
        )
    if body[-1].columns is not None or end < len(steps) and not hasattr(body[-1].saved, "predict"):
        raise NotServable(f"the step '{body[-1].name}' needs a model after it, which takes all columns")
    for step in body if len(body) > 1 else ():
        if not hasattr(step.saved, "fit") and not step.is_booster and not step.columns:
            kind = type(step.saved).__name__
            raise NotServable(f"the step '{step.name}' is a {kind}, which no pipeline can hold; {USE_CODE}")
    return body, steps[end:]


def joined(body: Sequence[Step], version: Version) -> Estimator:
    last = body[-1]
    if len(body) == 1:
        return last.alone or estimators.described(last.saved)
    from sklearn.pipeline import Pipeline

    steps = with_column_steps(body, version)
    linked, is_corrected = with_links(steps, version)
    correction = NOW_DENSE if is_corrected else None
    if any(isinstance(step.saved, ForColumns) and step.saved.is_observed for step in steps):
        correction = NOW_BY_NAME
    # For a booster it only describes the steps, and is never called.
    model = replace(estimators.described(Pipeline(linked)), correction=correction)
    if not last.is_booster:
        return model
    alone = last.alone or estimators.described(last.saved)
    categories = {at: one.categories for at, one in enumerate(alone.described()) if one.is_categorical}

    def predict(rows: Any) -> Any:
        for _, step in linked[:-1]:
            rows = step.transform(rows)
        return alone.predict(as_trained(rows, alone.names, categories))

    return replace(model, predict=predict, classes=alone.classes, scores={})


def as_trained(rows: Any, names: Sequence[str | None], categories: dict[int, Any]) -> Any:
    """XGBoost insists on the names that it was trained with. The columns already have their order."""
    if not all(names) or hasattr(rows, "toarray") or rows.shape[1] != len(names):
        return rows
    import pandas

    table = pandas.DataFrame(rows).set_axis(list(names), axis=1)
    for place, known in categories.items():
        if table.dtypes.iloc[place].name == "category":
            table[names[place]] = table[names[place]].cat.set_categories(known)
    return table.infer_objects()


def with_column_steps(body: Sequence[Step], version: Version) -> list[Step]:
    """Neighbouring steps for named columns become one. Behind own code, a step gets its columns by their names."""
    steps: list[Step] = []
    pending: list[Step] = []
    for step in body:
        if step.columns is not None:
            pending.append(step)
            continue
        if pending:
            # These give no sparse matrix.
            steps += [column_step(steps, pending, step, version), replace(step, form=step.form or "dense")]
            pending = []
        else:
            steps += with_selection(steps, step, step is body[-1], version)
    return steps


def observed_names(earlier: Sequence[Step], version: Version) -> list[str]:
    """Empty if the last of these steps reports its names reliably, or gives none."""
    if not given_names.are_needed([step.saved for step in earlier]):
        return []
    return given_names.observe(with_links(earlier, version)[0], version)


def column_step(earlier: Sequence[Step], parts: Sequence[Step], after: Step, version: Version) -> Step:
    """Observed names replace the reported or guessed ones, if they differ and include all that the steps ask for."""
    stated = [(one.name, one.saved, str(one.columns)) for one in parts]
    plan = functools.partial(column_plan.for_columns, stated, after=(after.name, after.saved))
    reported = step_links.names_out(earlier[-1].saved) if earlier else []
    given, observed = observed_names(earlier, version), None
    with contextlib.suppress(NotServable):
        observed = plan(given, is_observed=True) if given else None
    if observed is None:
        guessed = plan(reported)
        given_names.check_positions(given, guessed.feature_names_in_, after.name, version)
        return Step(parts[-1].name, guessed)
    with contextlib.suppress(NotServable):
        guessed = plan(reported)
        if are_same(guessed.feature_names_in_, given) and are_same(guessed.names, observed.names):
            return Step(parts[-1].name, guessed, is_observed=True)
    return Step(parts[-1].name, observed, is_observed=True)


def with_selection(earlier: Sequence[Step], step: Step, is_last: bool, version: Version) -> list[Step]:
    """The step, after one that selects and orders its columns if own code gives others than it was trained with."""
    names = step_links.names_in(step.saved)
    given = observed_names(earlier, version) if names and all(names) else []
    taken = list(map(str, names))
    if not given:
        return [step]
    picks_by_name = type(encoders.first_step(step.saved)).__name__ == "ColumnTransformer"
    if not set(map(same_name, taken)) <= set(map(same_name, given)):
        if not picks_by_name:
            given_names.check_positions(given, taken, step.name, version)
        return [step]
    step = replace(step, is_observed=True)
    if picks_by_name or are_same(given, taken):
        return [step]
    # A transformer may pass on columns that it was not trained with, for a later step.
    others = set(given) - set(taken)
    if others and not is_last and others <= set(observed_names([*earlier, step], version)):
        return [step]
    selection = column_plan.for_columns([], given, (step.name, step.saved), is_observed=True)
    return [Step(f"columns for {step.name}", selection, is_observed=True), step]


def are_same(names: Sequence[str], others: Sequence[str]) -> bool:
    return list(map(same_name, names)) == list(map(same_name, others))


def with_links(steps: Sequence[Step], version: Version) -> tuple[list[tuple[str, Any]], bool]:
    """The steps of the pipeline. Also says whether a step gets another form than earlier releases gave it."""
    from sklearn.preprocessing import FunctionTransformer

    for before, after in itertools.pairwise(steps):
        if not after.is_observed:
            step_links.connect(before.name, before.saved, after.name, after.saved)
    linked: list[tuple[str, Any]] = []
    is_corrected = False
    for step in steps:
        form = matrix_forms.BY_NAME.get(step.form or "")
        if form is None and step_links.may_be_sparse([saved for _, saved in linked]):
            form, differs = step_links.form_for(step.saved)
            is_corrected |= differs
        if form:
            linked.append((f"before {step.name}", FunctionTransformer(form)))
        if linked and (check := step_links.category_check(step.name, step.saved, version)):
            linked.append((f"check for {step.name}", FunctionTransformer(matrix_forms.with_categories, kw_args=check)))
        linked.append((step.name, step.saved))
    return linked, is_corrected


def entries_of(saved: Any) -> dict[str, Any]:
    if isinstance(saved, dict):
        return {str(key): value for key, value in saved.items()}
    return {str(place): value for place, value in enumerate(saved)} if isinstance(saved, (list, tuple)) else {}


def is_estimator(value: Any) -> bool:
    """A table of pandas has a `transform` too."""
    return any(hasattr(value, method) for method in estimators.METHODS) and not hasattr(value, "iloc")


def candidates(saved: Any) -> list[str]:
    return [key for key, value in entries_of(saved).items() if is_estimator(value)]


def refuse_collection(saved: Any, file: str) -> None:
    """`file` is empty for the only pickle of a model."""
    if is_estimator(saved) or not (keys := candidates(saved)[:LISTED_MAX]):
        return
    kinds = {key: type(entries_of(saved)[key]).__name__ for key in keys}
    option = shlex.quote(",".join(f"{file}#{key}" for key in keys if kinds[key] not in OF_LABELS))
    encoder = next((f"{file}#{key}" for key in keys if kinds[key] == "LabelEncoder"), None)
    raise NotServable(
        f"{file or 'it'} holds a {type(saved).__name__} of estimators; name those that predict, in the order in which "
        f"they run, such as by `--steps {option}`, which only lists them as they were saved"
        + (
            f". A LabelEncoder takes its column, as in `{encoder}@COLUMN`, or names the classes at the end"
            if encoder
            else ""
        )
    )
