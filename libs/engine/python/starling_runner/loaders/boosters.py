"""Loads the files of XGBoost, LightGBM and CatBoost, and reads the features of their models."""

import itertools
import json
import math
import os
import re
from collections.abc import Sequence
from typing import Any

import numpy

from .. import versions
from ..errors import NotServable
from ..loaded import SAMPLE_NEEDED, Version, class_names
from . import samples, trained
from .features import Estimator, Feature
from .independence import package_of
from .sample_names import Names

# The types of numeric categories, by the numbers that XGBoost stores for them.
XGBOOST_TYPES = dict(enumerate(["f4", "f8", "i1", "u1", "i2", "u2", "i4", "u4", "i8", "u8"], start=7))
# The release at the end of an XGBoost file, in JSON and in UBJSON.
XGBOOST_RELEASE = re.compile(rb'version(?:"\s*:\s*\[\s*(\d+)\s*,\s*(\d+)|\[#L\0{7}\x03i(.)i(.))', re.DOTALL)
# From this release on, XGBoost sorts quantiles and stores all bytes of its categories.
XGBOOST_3_4 = (3, 4)
STATE_THEM = "state the categories in the order of their codes, with --categories NAME=A,B,C"
# The prediction types by which CatBoostRegressor undoes the link function of a loss.
CATBOOST_LINKS = {"Poisson": "Exponent", "Tweedie": "Exponent", "RMSEWithUncertainty": "RMSEWithUncertainty"}
CATBOOST_CLASSIFIERS = {"Logloss", "CrossEntropy", "MultiLogloss", "MultiCrossEntropy", "Focal"}


def names_of(model: Any) -> list[str | None]:
    """Has None for each feature without a name, and is empty if the model is no booster."""
    library = package_of(type(model))
    if library == "catboost":
        return [feature.name for feature in catboost_features(model)]
    if library == "lightgbm":
        return lightgbm_names(getattr(model, "booster_", model))
    if library == "xgboost" and hasattr(model, "inplace_predict"):
        return list(model.feature_names or [None] * model.num_features())
    return [None] * model.n_features_in_ if library == "xgboost" else []


def features_of(model: Any, names: Sequence[str | None], texts: Sequence[int]) -> list[Feature]:
    """Empty if the model is no booster."""
    library = package_of(type(model))
    if library == "catboost":
        return catboost_features(model)
    if library == "lightgbm":
        return lightgbm_features(getattr(model, "booster_", model), names, texts)
    if library == "xgboost":
        return xgboost_features(model.get_booster() if hasattr(model, "get_booster") else model)
    return []


def load_xgboost(file: str, version: Version) -> Estimator:
    """Predicts like the scikit-learn class that wrote the file, without needing scikit-learn."""
    import xgboost

    booster = xgboost.Booster()
    with open(file, "rb") as saved:
        raw = saved.read()
    booster.load_model(bytearray(raw.lstrip()))
    release, installed = xgboost_release(raw), installed_xgboost()
    # Before 2.0 this has all fields of the class.
    fields = json.loads(booster.attr("scikit_learn") or "{}")
    writer = fields.get("_estimator_type")
    learner = json.loads(booster.save_config())["learner"]
    corrections = []
    best = booster.attr("best_iteration") if writer and learner["gradient_booster"]["name"] != "gblinear" else None
    # Before 1.6 a file does not say how many trees an iteration has, so each counts as one.
    limit = int(booster.attr("best_ntree_limit") or 0)
    if best is not None and release < (1, 6) and limit > int(best) + 1:
        best = str(limit - 1)
        corrections.append("it now uses all trees of its forest")
    trees = (0, 0 if best is None else int(best) + 1)
    is_classifier = writer == "classifier" and version.may_add("label")
    count = int(learner["learner_model_param"]["num_class"])
    targets = int(learner["learner_model_param"].get("num_target", 1))
    positions = list(range(max(count, targets, 2)))
    classes = xgboost_labels(fields, positions)
    label_types = [
        spec["data_type"] for spec in (version.registered or {}).get("outputs", ()) if spec["name"] == "label"
    ]
    if label_types == ["INT64"] and not isinstance(classes[0], int):
        classes = positions
        versions.fault("its output 'label' is the position of the class, and not the stored label; push it again")
    labels = numpy.array(classes, object if isinstance(classes[0], str) else None)
    missing = math.nan if fields.get("missing") is None else float(fields["missing"])
    # The exporter reads these.
    booster.set_attr(best_iteration=best, scikit_learn=json.dumps(fields | {"classes_": classes}) if writer else None)
    has_quantiles = learner["objective"]["name"] == "reg:quantileerror" and targets > 1
    booster.set_attr(sorts_quantiles="1" if has_quantiles and max(release, installed) >= XGBOOST_3_4 else None)
    features = xgboost_features(booster, release)
    coded = [feature.name for feature in features if feature.is_text is None]
    if coded:
        versions.detail(
            f"the file does not store the categories of {', '.join(map(repr, coded[:20]))}, so requests must send "
            f"their codes (0, 1, 2 and so on); to send the values, {STATE_THEM}"
        )
    if release[0] > installed[0]:
        written, used = ("{}.{}".format(*one) for one in (release, installed))
        cure = versions.cure("XGBoost", f"{written}.x", used)
        trained.refuse_unless_compared(f"XGBoost {used} may misread this file of XGBoost {written}. {cure}", version)
    if classes != positions:
        corrections.append("it now answers with the labels that its file stores")
    if not math.isnan(missing):
        corrections.append("it now takes its number `missing` for a missing value")
    if has_quantiles and (release >= XGBOOST_3_4) != (installed >= XGBOOST_3_4):
        corrections.append("its quantiles now have the order that the release that saved it gives them")
    if best is not None:
        corrections.append(f"it now stops at its best iteration, {best}")

    def checked_features(texts: Sequence[int]) -> list[Feature]:
        for place in texts:
            if place < len(features) and features[place].name in coded:
                raise NotServable(f"the file does not store the categories of '{features[place].name}'; {STATE_THEM}")
        return features

    def predict(rows: Any) -> Any:
        # The installed release may look categories up in another way than the one that stored them.
        given = [one.name for one in features if one.is_categorical and one.name in getattr(rows, "columns", ())]
        categorical = {str(label): rows[label] for label in given if rows[label].dtype == "category"}
        if categorical:
            rows = rows.assign(**{label: one.cat.codes.where(one.notna()) for label, one in categorical.items()})
        matrix = xgboost.DMatrix(rows, enable_categorical=True, missing=missing)
        # Margins are never sorted.
        output = booster.predict(matrix, iteration_range=trees, output_margin=has_quantiles)
        if has_quantiles and release >= XGBOOST_3_4:
            output = numpy.sort(output, axis=1)
        if not is_classifier:
            return output
        if learner["objective"]["name"] == "multi:softmax":
            margins = booster.predict(matrix, iteration_range=trees, output_margin=True)
            powers = numpy.exp(margins - margins.max(axis=1, keepdims=True))
            label, probabilities = output, powers / powers.sum(axis=1, keepdims=True)
        elif count > 1:
            label, probabilities = output.argmax(axis=1), output
        else:
            label, probabilities = (
                output > 0.5,
                numpy.column_stack([1 - output, output]) if output.ndim == 1 else output,
            )
        label = label.astype("int64")
        return {"output": output, "label": labels[label], "probabilities": probabilities}

    return Estimator(
        booster,
        predict,
        checked_features,
        classes={"probabilities": classes},
        correction=corrections[0] if corrections else None,
        names=[feature.name for feature in features],
    )


def installed_xgboost() -> tuple[int, int]:
    import xgboost

    major, minor = re.findall(r"\d+", xgboost.__version__)[:2]
    return int(major), int(minor)


def xgboost_release(raw: bytes) -> tuple[int, int]:
    """XGBoost forgets which release saved a file when it loads it."""
    found = XGBOOST_RELEASE.match(raw, max(raw.rfind(b"version"), 0))
    if found is None:
        return installed_xgboost()
    return (int(found[1]), int(found[2])) if found[1] else (ord(found[3]), ord(found[4]))


def xgboost_labels(fields: dict[str, Any], positions: list[int]) -> list[Any]:
    """Whole floats and booleans are integers, as in the native engine."""
    labels = fields.get("classes_") or positions
    if all(not isinstance(label, str) and label == int(label) for label in labels):
        labels = [int(label) for label in labels]
    return positions if labels == list(range(len(labels))) else labels


def stated_categories(names: Sequence[str | None]) -> dict[int, list[Any]]:
    """The option `categories` by the place of the feature, in the order of the places."""
    try:
        with open("starling.json", "rb") as file:
            stated = json.load(file).get("categories") or {}
    except FileNotFoundError:
        return {}
    if not isinstance(stated, dict):
        raise unfit_categories("it must have a list for each feature")
    by_place = {}
    for name, values in stated.items():
        # LightGBM writes underscores for spaces.
        known = name if name in names else name.replace(" ", "_")
        if known not in names:
            raise unfit_categories(f"the model has no feature '{name}'")
        is_list = isinstance(values, list) and {type(value) for value in values} in ({str}, {int})
        if not is_list or len(set(values)) < len(values):
            raise unfit_categories(f"'{name}' needs a list of strings or a list of integers, with each value once")
        by_place[names.index(known)] = values
    return dict(sorted(by_place.items()))


def unfit_categories(reason: str) -> NotServable:
    return NotServable(f"the option categories does not fit the model: {reason}")


def check_count(name: str | None, categories: list[Any], codes: Sequence[int]) -> None:
    if max(codes, default=0) >= len(categories):
        raise unfit_categories(
            f"'{name}' has {len(categories)} categories, and the model has at least {max(codes) + 1}"
        )


def xgboost_features(booster: Any, release: tuple[int, int] | None = None) -> list[Feature]:
    """`release` is the one that saved a file, and None for a pickle. A feature that takes codes has no `is_text`."""
    names = booster.feature_names or [None] * booster.num_features()
    features = [Feature(name, is_text=False) for name in names]
    stated = stated_categories(names)
    for place in stated:
        if not booster.feature_types or booster.feature_types[place] != "c":
            raise unfit_categories(f"'{names[place]}' was not trained on these categories")
    # Without names it was trained on an array, in which categories are their own codes.
    if "c" not in (booster.feature_types or ()) or not booster.feature_names:
        return features
    trees = json.loads(booster.save_raw("json"))["learner"]["gradient_booster"]
    model = trees.get("gbtree", trees)["model"]
    stored = model.get("cats", {}).get("enc", [])
    for place, name in enumerate(names):
        if booster.feature_types[place] != "c":
            continue
        categories: Any = stated.get(place)
        if place < len(stored) and stored[place]["values"]:
            is_text = "offsets" in stored[place]
            if is_text:
                categories = xgboost_texts(name, stored[place], release or installed_xgboost(), categories)
            else:
                # XGBoost 3.4 stores an unsigned integer as the signed one with the same bits.
                values = numpy.array(stored[place]["values"])
                categories = values.astype(XGBOOST_TYPES.get(stored[place].get("type"), values.dtype))
            if stated.get(place, list(categories)) != list(categories):
                raise unfit_categories(f"the file has other categories for '{name}', or another order")
        elif categories:
            check_count(name, categories, xgboost_codes(model, place))
            is_text = isinstance(categories[0], str)
        elif release is None:
            raise NotServable(f"the model does not store the categories of '{name}'; {STATE_THEM}")
        else:
            features[place] = Feature(name)
            continue
        features[place] = Feature(name, is_text, categories, is_categorical=True, refuses_unknown=True)
    return features


def xgboost_codes(model: dict[str, Any], place: int) -> list[int]:
    """The codes that the splits of a feature test."""
    return [
        code
        for tree in model.get("trees", ())
        for node, start, size in zip(
            tree["categories_nodes"], tree["categories_segments"], tree["categories_sizes"], strict=True
        )
        if tree["split_indices"][node] == place
        for code in tree["categories"][start : start + size]
    ]


def xgboost_texts(
    name: str, stored: dict[str, list[int]], release: tuple[int, int], stated: list[Any] | None
) -> list[str]:
    """XGBoost 3.1 to 3.3 count the lengths of categories in characters, and store only that many bytes. Each
    character beyond ASCII therefore costs the end of the last categories, which the version must supply."""
    joined, offsets = bytes(value % 256 for value in stored["values"]), stored["offsets"]
    spans = list(itertools.pairwise(offsets))
    if joined.isascii() or release >= XGBOOST_3_4:
        return [joined[begin:end].decode() for begin, end in spans]
    kept = joined.decode(errors="ignore")
    is_stated = stated and [len(str(text)) for text in stated] == [end - begin for begin, end in spans]
    if stated and is_stated and "".join(map(str, stated)).startswith(kept):
        return stated
    sample = samples.read(lambda label, place: label == name or None, Names([name]))
    known = (
        {cell for cell in sample[name] if isinstance(cell, str)} if name in getattr(sample, "columns", ()) else set()
    )
    categories: list[str] = []
    for begin, end in spans:
        text = kept[begin:end]
        fitting = [cell for cell in known - set(categories) if len(cell) == end - begin and cell.startswith(text)]
        if len(text) < end - begin and len(fitting) != 1:
            raise NotServable(
                f"XGBoost has stored the categories of '{name}' incompletely, because some are not ASCII; give a "
                f"sample that has all of them, or {STATE_THEM}"
            )
        categories.append(text if len(text) == end - begin else fitting[0])
    return categories


def load_lightgbm(file: str, version: Version) -> Estimator:
    """The file has only the trees up to the best iteration, and neither the class that wrote it nor class names."""
    import lightgbm

    with open(file, encoding="utf-8") as saved:
        text = saved.read()
    doubts, correction = [], None
    # The categories come last. Before them, every release since 2.2 writes its parameters.
    has_end = "\nversion=v2" in text or "\nend of parameters" in text
    last_line = text.rpartition("\n")[2]
    if "\npandas_categorical:" not in text and (
        not has_end or last_line and "pandas_categorical".startswith(last_line)
    ):
        doubts.append("the LightGBM model is corrupt: the file is truncated; save or copy it again")
        if version.registered is None:
            raise NotServable(doubts[0])
    if "\naverage_output" in text and "\nend of trees" not in text:
        # Before 2.2, a forest applies the link function to its leaves in training.
        text = re.sub(r"(?m)^objective=.*", "objective=regression", text, count=1)
        correction = "it no longer applies the link function to its forest twice"
    # Today's release knows these objectives only by other names.
    text = text.replace("\nobjective=xentropy", "\nobjective=cross_entropy", 1)
    text = text.replace("\nobjective=xentlambda", "\nobjective=cross_entropy_lambda", 1)
    booster = lightgbm.Booster(model_str=text)
    names = lightgbm_names(booster)
    if version.registered is not None and not stated_categories(names):
        lists = booster.pandas_categorical or []
        if lightgbm_has_rival(lists, lightgbm_infos(booster)[1]):
            doubts.append(f"it does not specify which features its pandas categories belong to; {STATE_THEM}")
    for doubt in doubts:
        versions.fault(f"its predictions may be wrong, so push it again: {doubt}")
    return Estimator(
        booster,
        booster.predict,
        lambda texts: lightgbm_features(booster, names, texts),
        correction=correction,
        names=names,
    )


def lightgbm_names(booster: Any) -> list[str | None]:
    names = booster.feature_name()
    return [None] * len(names) if names[0] == "Column_0" else list(names)


def lightgbm_features(booster: Any, names: Sequence[str | None], texts: Sequence[int]) -> list[Feature]:
    """`texts` are the places at which the sample has text."""
    lists = booster.pandas_categorical or []
    features = [Feature(name, is_text=False) for name in names]
    if stated := stated_categories(names):
        pairs = lightgbm_stated_pairs(booster, names, stated)
        # LightGBM numbers each categorical column by the next of these lists.
        places, lists = list(pairs), list(pairs.values())
        booster.pandas_categorical = lists
    else:
        places = lightgbm_category_places(booster, lists, texts)
    for place in texts:
        if place not in places:
            label = names[place] if place < len(names) and names[place] else f"column {place + 1}"
            raise NotServable(f"the sample has text in '{label}', and the model has no categories for that feature")
    for place, categories in zip(places, lists, strict=True):
        features[place] = Feature(
            names[place], any(isinstance(one, str) for one in categories), categories, is_categorical=True
        )
    return features


def lightgbm_stated_pairs(
    booster: Any, names: Sequence[str | None], stated: dict[int, list[Any]]
) -> dict[int, list[Any]]:
    """The stated categories must have all lists of the file, unless the file shows whose they are."""
    lists = booster.pandas_categorical or []
    declared, infos = lightgbm_infos(booster)
    for place, categories in stated.items():
        if place in declared:
            check_count(names[place], categories, [int(code) for code in re.findall(r"-?\d+", infos[place])])
        elif categories not in lists:
            raise unfit_categories(f"'{names[place]}' was not trained on these categories")
    is_paired = len(declared) == len(lists) and not lightgbm_has_rival(lists, infos)
    if is_paired and set(stated) <= declared:
        pairs = dict(zip(sorted(declared), lists, strict=True))
        for place, categories in stated.items():
            if pairs[place] != categories:
                raise unfit_categories(f"the file has other categories for '{names[place]}', or another order")
        return pairs
    rest = iter(stated.values())
    if not all(categories in rest for categories in lists):
        raise unfit_categories("it must have every list of `pandas_categorical` in the file's last line")
    return stated


def lightgbm_infos(booster: Any) -> tuple[set[int], list[str]]:
    """The places of the categorical features, and the values that each feature had in training."""
    saved = booster.model_to_string(num_iteration=1)
    found = re.search(r"^\[categorical_feature: ([\d,]+)\]", saved, re.MULTILINE)
    declared = {int(place) for place in found[1].split(",")} if found else set()
    # The codes that a categorical feature had in training, such as -1:0:2:1. Numbers have a range in brackets.
    infos = re.findall(r"^feature_infos=(.*)$", saved, re.MULTILINE)[0].split()
    return declared | {place for place, info in enumerate(infos) if info != "none" and not info.startswith("[")}, infos


def lightgbm_has_rival(lists: list[list[Any]], infos: Sequence[str]) -> bool:
    """Whether a numeric feature has just the range of the codes of a list of numbers, so that the list may be its own."""
    return any(
        f"[0:{len(values) - 1}]" in infos
        and not any(isinstance(value, str) for value in values)
        and values != list(range(len(values)))
        for values in lists
    )


def lightgbm_category_places(booster: Any, lists: list[list[Any]], texts: Sequence[int]) -> list[int]:
    """LightGBM stores a list of categories for each categorical column of pandas, but not the place of the column.
    Its parameter `categorical_feature` leaves ordered categories out, and may name columns of plain integers."""
    if len(texts) == len(lists):
        return list(texts)
    if not lists:
        return []
    declared, infos = lightgbm_infos(booster)
    places = sorted(declared | set(texts))

    def has_these_codes(place: int, categories: list[Any]) -> bool:
        return all(
            float(code) < len(categories) for code in re.findall(r"[\d.]+(?=[:\]]|$)", infos[place].lstrip("-1"))
        )

    # A stored version keeps the pairs that it was registered with.
    is_in_doubt = lightgbm_has_rival(lists, infos) and Version.read().registered is None
    if len(places) != len(lists) or not all(map(has_these_codes, places, lists)) or is_in_doubt:
        first = ", ".join(repr(categories[0]) for categories in lists if categories)
        raise NotServable(
            f"it does not specify which features have its lists of `pandas_categorical`, which begin with {first}. If "
            f"they are texts, {SAMPLE_NEEDED}; otherwise {STATE_THEM}"
        )
    return places


def load_catboost(file: str, version: Version) -> Estimator:
    import catboost

    from . import labels

    model = catboost.CatBoost()
    with open(file, "rb") as saved:
        model.load_model(blob=saved.read())
    loss = catboost_loss(model)
    classes = class_names(model)
    wanted = "Probability" if classes else CATBOOST_LINKS.get(loss, "RawFormulaVal")
    added = {"label": "Class"} if classes or loss in CATBOOST_CLASSIFIERS else {}
    if added and not classes:
        added["probabilities"] = "Probability"
    kinds = {"output": wanted} | {name: kind for name, kind in added.items() if version.may_add(name)}
    threads = int(os.environ["OMP_NUM_THREADS"])
    derive = labels.derivation(model)

    def predict(rows: Any) -> dict[str, Any]:
        outputs: dict[str, Any] = {}
        for name, kind in kinds.items():
            derived = derive(outputs["output"]) if name == "label" and classes else None
            outputs[name] = model.predict(rows, kind, thread_count=threads) if derived is None else derived
        if "label" in outputs and outputs["label"].shape[1:] == (1,):
            outputs["label"] = outputs["label"][:, 0]
        return outputs

    features = catboost_features(model)
    return Estimator(
        model,
        predict,
        lambda _: features,
        classes={"output": classes} if classes else {"probabilities": [0, 1]},
        correction=f"it now applies the link function of {loss}" if loss in CATBOOST_LINKS else None,
        names=[feature.name for feature in features],
    )


def catboost_loss(model: Any) -> str:
    """Empty for a model that was not trained as it is, such as a sum of models."""
    params = json.loads(dict(model.get_metadata()).get("params", "{}"))
    return str(params.get("loss_function", {}).get("type", ""))


def catboost_threshold(model: Any) -> float:
    """The probability above which a binary classifier gives its second class."""
    return float(dict(model.get_metadata()).get("binclass_probability_threshold", 0.5))


def catboost_features(model: Any) -> list[Feature]:
    """CatBoost has no missing category, so it gets an empty text. It takes a number and its digits for the same."""
    names = model.feature_names_
    texts = {*model.get_cat_feature_indices(), *model.get_text_feature_indices()}
    return [
        Feature(None if names[0] == "0" else name, None, ["a", "b"], missing="", takes_digits=True)
        if place in texts
        else Feature(None if names[0] == "0" else name, is_text=False)
        for place, name in enumerate(names)
    ]


LOADERS = {"xgboost": load_xgboost, "lightgbm": load_lightgbm, "catboost": load_catboost}
