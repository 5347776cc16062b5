"""Reads the precision of the training from the thresholds of trees, for the columns that no step or sample decides.

A threshold is a transformed training value, or the midpoint of two. Only the types of the training reproduce it exactly.
"""

import contextlib
import json
import warnings
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy

from ..loaded import Loaded, Version
from . import samples
from .encoders import members_of, steps_of
from .features import Feature, listed
from .independence import package_of
from .trials import answer_of, are_equal

SAMPLE_ROWS_MAX = 500
# So many rows are drawn with each number of decimals.
DECIMALS = range(5)
ROWS_EACH = 256
# A typing beats another if it alone reproduces so many thresholds, and so many times as many as the other alone.
LEAD = 3
# Fewer than one in so many thresholds are reproduced by chance.
THRESHOLDS_PER_ACCIDENT = 10_000
# A column takes another type than the others for a lead of one in so many of its thresholds.
THRESHOLDS_PER_LEAD = 200
# A table with more columns gets one type for all.
MIXED_COLUMNS_MAX = 256

# The `Feature.dtype` of each undecided column.
Typing = dict[Any, str]


@dataclass(frozen=True)
class Trees:
    # The transformers before the trees.
    steps: Sequence[Any]
    # By the index of the feature.
    thresholds: dict[int, Any]
    # "xgboost", "histogram" or "tree".
    kind: str

    def transformed(self, rows: Any) -> Any:
        """The features that have thresholds, as the trees compare them."""
        for step in self.steps:
            rows = step.transform(rows)
        tested = list(self.thresholds)
        if hasattr(rows, "columns"):
            rows = rows.iloc[:, tested].apply(lambda one: one.cat.codes if one.dtype == "category" else one)
        else:
            rows = rows.tocsr()[:, tested].toarray() if hasattr(rows, "tocsr") else rows[:, tested]
        return numpy.asarray(rows, "f8" if self.kind == "histogram" else "f4").astype("f8")

    def hits(self, results: Sequence[Sequence[Any]]) -> list[Any]:
        """`results` has a matrix for each group of rows and each typing. For each feature, returns a row for each
        typing that shows which of its values, or of their midpoints, are thresholds."""
        found, groups = [], [numpy.stack(group) for group in results]
        for index, thresholds in enumerate(self.thresholds.values()):
            values = [distinct(group[:, :, index]) for group in groups]
            midpoints = [one[:, :-1] / 2 + one[:, 1:] / 2 for one in values]
            sorts = [one.astype("f4") for one in midpoints] if self.kind == "xgboost" else midpoints
            sorts += [] if self.kind == "tree" else [distinct(numpy.hstack(values))]
            # Only the best sort counts. On another grid than that of the training, a midpoint hits by chance.
            found.append(max((numpy.isin(one, thresholds) for one in sorts), key=lambda one: one.sum(axis=1).max()))
        return found


def distinct(values: Any) -> Any:
    """Sorts the columns by the first row, and keeps one for each of its finite values."""
    kept, indexes = numpy.unique(values[0], return_index=True)
    return values[:, indexes[numpy.isfinite(kept)]]


def trees_in(model: Any, earlier: Sequence[Any] = ()) -> Iterator[Trees]:
    *steps, last = *earlier, *(steps_of(model) or [model])
    for member in members_of(last):
        yield from trees_in(member, steps)

    splits = []
    if package_of(type(last)) == "xgboost" and steps:
        booster = last.get_booster() if hasattr(last, "get_booster") else last
        saved = json.loads(booster.save_raw("json"))["learner"]["gradient_booster"]
        kind, trees = "xgboost", saved.get("gbtree", saved)["model"].get("trees", ())
        splits = [(one["split_indices"], numpy.float32(one["split_conditions"]), one["left_children"]) for one in trees]
    elif package_of(type(last)) == "sklearn" and hasattr(last, "_predictors"):
        kind, nodes = "histogram", [tree.nodes for stage in last._predictors for tree in stage]
        splits = [(one["feature_idx"], one["num_threshold"], one["left"]) for one in nodes]
    elif package_of(type(last)) == "sklearn" and steps and not members_of(last):
        members = getattr(last, "estimators_", [last])
        kind, trees = "tree", [one.tree_ for one in getattr(members, "flat", members) if hasattr(one, "tree_")]
        subsets = last.estimators_features_ if hasattr(last, "bootstrap_features") else None
        for index, tree in enumerate(trees):
            tested = subsets[index][tree.feature.clip(0)] if subsets else tree.feature
            splits.append((tested, tree.threshold, tree.children_left))
    if splits:
        features, thresholds, left = map(numpy.concatenate, zip(*splits, strict=True))
        features, thresholds = features[left > 0], thresholds[left > 0]
        by_feature = {int(one): numpy.unique(thresholds[features == one]) for one in numpy.unique(features)}
        encoder = getattr(last, "_preprocessor", None) if kind == "histogram" else None
        yield Trees(steps if encoder is None else [*steps, encoder], by_feature, kind)


@dataclass(frozen=True)
class PrecisionTrial:
    model: Any
    # Holds the sample.
    loaded: Loaded
    # By the labels of a table's columns, or by the indexes of a matrix's.
    features: dict[Any, Feature]
    # Returns the function that prepares rows for a model with these features.
    preparation: Callable[[dict[Any, Feature]], Callable[[Any], Any]]

    def typed(self, typing: Typing) -> dict[Any, Feature]:
        return {label: replace(one, dtype=typing.get(label, one.dtype)) for label, one in self.features.items()}

    def decided(self, version: Version) -> dict[Any, Feature]:
        """Returns the features with the precision that the trees show."""
        labels = [label for label, one in self.features.items() if one.dtype is None and self.is_number(label)]
        typing, doubt = Typing(), None
        # A model that cannot be taken apart shows nothing.
        with warnings.catch_warnings(), numpy.errstate(all="ignore"), contextlib.suppress(Exception):
            warnings.simplefilter("ignore")
            if labels and (trees := next(trees_in(self.model), None)):
                typing, doubt = self.compare(trees, labels)

        if doubt and not samples.declared_types() and not samples.is_typed_array(samples.written()):
            is_table = hasattr(self.loaded.samples[0], "columns")
            subject = listed([f"'{label}'" for label in labels]) if is_table else "its matrix"
            text = (
                f"its predictions depend on whether {subject} had float32 or float64 in training, and {doubt}; save "
                'training rows with their types, by `pandas.DataFrame(X[:200]).to_parquet("rows.parquet")`, and push '
                "with `--sample rows.parquet`"
            )
            version.refuse_or_warn(text, text)
        return self.typed({label: dtype for label, dtype in typing.items() if dtype != "float64"})

    def is_number(self, label: Any) -> bool:
        """The model's own code may take integers as codes, which must not become floats."""
        sample, methods = self.loaded.samples[0], [self.loaded.predict]
        if not hasattr(sample, "columns"):
            return True
        if label not in sample or sample[label].dtype.kind not in "iuf":
            return False
        if sample[label].dtype.kind == "f" or self.features[label].is_text is False:
            return True
        return are_equal(answer_of(methods, sample[:16]), answer_of(methods, sample[:16].astype({label: float})))

    def compare(self, trees: Trees, labels: list[Any]) -> tuple[Typing, str | None]:
        """Returns the typing of the training, or else the reason why float64 cannot be assumed."""
        typings = [dict.fromkeys(labels, dtype) for dtype in ("float64", "float32", "Float32")]
        is_table = hasattr(self.loaded.samples[0], "columns")
        if may_mix := is_table and 1 < len(labels) <= MIXED_COLUMNS_MAX:
            # A logarithm computes in float32, even if the next step widens that next to another column.
            typings += [typings[0] | dict.fromkeys(labels[start::2], "float32") for start in (0, 1)]
        groups, results = [], []
        for rows in self.row_groups(labels):
            # Rows that a step refuses show nothing.
            with contextlib.suppress(Exception):
                results.append([self.run(trees, typing, rows) for typing in typings])
                groups.append(rows)
        hits = trees.hits(results)
        if may_mix and (mixed := self.mixed_typing(trees, typings, hits, groups[0])) not in typings:
            typings.append(mixed)
            pairs = zip(groups, results, strict=True)
            hits = trees.hits([[*earlier, self.run(trees, mixed, rows)] for rows, earlier in pairs])

        every = numpy.hstack(hits)
        # For each pair of typings, the number of thresholds that only the first reproduces.
        alone = (every[:, None] & ~every[None]).sum(axis=2)
        is_shown = alone >= LEAD + sum(map(len, trees.thresholds.values())) // THRESHOLDS_PER_ACCIDENT
        is_beaten = (is_shown & (alone >= LEAD * alone.T)).any(axis=0)
        # Mixed typings have more ways to hit by chance, so they must beat the three plain ones.
        ranks = [(not is_beaten[index], index < 3, every[index].sum()) for index in range(len(typings))]
        best = ranks.index(max(ranks)) if is_beaten[0] else 0
        if (is_shown[best] & is_shown[:, best] & ~is_beaten)[:3].any():
            return {}, "its trees have thresholds of both"

        # Drawn rows rarely hit a training value that is computed from several columns.
        is_mixed = any(reading.mixes_columns for label in labels for reading in self.features[label].readings)
        if is_mixed and trees.kind == "xgboost" and self.loaded.is_sample_made_up and not is_beaten.any():
            return {}, "only training rows can show that"
        return typings[best], None

    def run(self, trees: Trees, typing: Typing, rows: Any) -> Any:
        return trees.transformed(self.preparation(self.typed(typing))(rows.copy()))

    def row_groups(self, labels: list[Any]) -> Iterator[Any]:
        """The sample, and round numbers with each number of decimals. A table has such values many times."""
        sample, random = self.loaded.samples[0], numpy.random.default_rng(0)
        yield sample[:SAMPLE_ROWS_MAX]
        for decimals in DECIMALS:
            drawn = {label: drawn_numbers(self.features[label], 10.0**decimals, random) for label in labels}
            yield self.with_values(drawn)

    def with_values(self, values: dict[Any, Any]) -> Any:
        """The other columns repeat the sample."""
        sample, matrix = self.loaded.samples[0], numpy.column_stack(list(values.values()))
        if not hasattr(sample, "columns"):
            return matrix
        rows = sample.iloc[numpy.arange(len(matrix)) % len(sample)].reset_index(drop=True)
        rows[list(values)] = matrix
        return rows

    def mixed_typing(self, trees: Trees, typings: list[Typing], hits: list[Any], rows: Any) -> Typing:
        """Each column gets its type from the typing that is best for the features that it changes."""
        labels, counts = list(typings[0]), numpy.array([one.sum(axis=1) for one in hits])
        sizes = numpy.array([len(one) for one in trees.thresholds.values()])
        chosen = numpy.full(len(labels), counts.sum(axis=0).argmax())

        # The first row stays as it is, and each further row changes one column.
        varied = rows.iloc[[0] * (len(labels) + 1)].reset_index(drop=True)
        varied[labels] = varied[labels].astype(float).fillna(1) + numpy.eye(len(varied), len(labels), -1)
        # The columns of each step choose together, and then each alone.
        readers = [self.features[label].readings[:1] for label in labels]
        together = [numpy.flatnonzero([one == reader for one in readers]) for reader in dict.fromkeys(readers)]
        with contextlib.suppress(Exception):
            results = numpy.nan_to_num(self.run(trees, typings[0], varied))
            for columns in [*together, *numpy.arange(len(labels))[:, None]]:
                is_changed = (results[columns + 1] != results[0]).any(axis=0)
                own = counts[is_changed].sum(axis=0)
                # Among many thresholds, a small lead may be an accident.
                if own.max() - own[chosen[columns[0]]] > sizes[is_changed].sum() / THRESHOLDS_PER_LEAD:
                    chosen[columns] = own.argmax()
        return {label: typings[index][label] for label, index in zip(labels, chosen, strict=True)}


def drawn_numbers(feature: Feature, scale: float, random: Any) -> Any:
    """Multiples of `1 / scale` around the feature's mean, or the first positive ones if no scaler has stored it."""
    if feature.spread is None:
        return (random.permutation(ROWS_EACH) + 1) / scale
    return (random.normal(*feature.spread, ROWS_EACH) * scale).round() / scale
