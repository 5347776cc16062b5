"""The calls that a user makes."""

import io
import json
import numbers
import os
import tempfile
import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, urlencode

from . import arrow_data, frames, inspection, reports, sample_notes
from .alignment import HALVED, NUMBERED_ROWS, ROWS_MAX, aligned
from .binary import Binary, flags, show
from .errors import InvalidRequest, NotFound, StarlingError, TooLarge
from .messages import NOTICES, PACKING, PushMessages
from .transport import Transport, check_token, check_url

if TYPE_CHECKING:
    import pandas

    from .saving import Saved

REJECTED = {"invalid": InvalidRequest, "out_of_range": InvalidRequest, "unknown": NotFound}


@dataclass(frozen=True)
class Version:
    model: str
    label: str
    # The engine that runs it, and what it was compared with.
    engine: str
    warnings: Sequence[str]
    # The name of its rollout, if a release has one.
    rollout: str | None
    # What the client has noted while it saved the model, such as the files that it uploads.
    notes: Sequence[str] = ()


def connect(
    server: str | None = None,
    *,
    url: str | None = None,
    token: str | None = None,
    ca: "str | os.PathLike[str] | None" = None,
    binary: "str | os.PathLike[str] | None" = None,
    timeout: float = 300.0,
) -> "Cluster":
    """Finds the cluster and the token as the command line does. `server` is a gRPC address, as for `--server`.

    `url` is the address of the REST port. Given alone, it needs no program, and allows only `predict`, `feedback` and
    `query`. `ca` is a file with the authorities to trust, and `timeout` the seconds that a request may take.
    """
    token = check_token(token, "`token`")
    given_token = token or check_token(os.environ.get("STARLING_TOKEN"), "STARLING_TOKEN")
    given = {"STARLING_TOKEN": token, "STARLING_CA": ca and os.fspath(ca)}
    program = Binary(binary, server, {name: str(value) for name, value in given.items() if value})
    if url and not server:
        ca = ca or os.environ.get("STARLING_CA")
        authorities = Path(ca).read_text("utf-8") if ca else ""
        return Cluster(Transport([check_url(url, bool(given_token))], given_token, authorities, True, timeout), None)
    found = json.loads(program.run(["connection", "-o", "json"], lambda _: None))
    urls = [check_url(url, bool(token))] if url else found["rest"]
    if not urls:
        raise InvalidRequest(
            f"{found['server']} is not the node's own address, so its REST port is unknown; give both, as in "
            f"connect({found['server']!r}, url='http://localhost:8000')"
        )
    token = check_token(found["token"], "the token of the login")
    return Cluster(Transport(urls, token, found["authorities"], found["trusts_system"], timeout), program)


class Cluster:
    """`connect` makes one."""

    def __init__(self, transport: Transport, binary: Binary | None) -> None:
        self._transport = transport
        self._binary = binary

    def __repr__(self) -> str:
        return f"<Starling at {self._transport.urls[0]}>"

    def push(
        self,
        name: str,
        model: Any,
        *,
        sample: Any = None,
        monitor: Any = False,
        requirements: Iterable[str] | None = None,
        code: "Iterable[str | os.PathLike[str]] | None" = None,
        tables: Any = (),
        threshold: float | None = None,
        notes: Mapping[str, object] | None = None,
        **options: Any,
    ) -> Version:
        """Uploads an object, or a path or source as `starling model push` takes it, and waits until it is ready.

        An object needs `sample`, such as its training rows, of which 100 are uploaded. `monitor=True` turns on the
        inference log, and sets the drift reference from `sample`; it may also be another table. `requirements` and
        `code` replace the packages and the files that are found. `tables` lists the lookup tables that a function may
        upload whole. Further keywords are flags of the command.

        A PyTorch network is converted to ONNX unless `engine="python"`. A list in `classes` adds the output `label`.
        `predict` returns the outputs in `json_outputs` as lists and dicts, and not as strings of JSON.

        With `threshold=0.3`, `label` is the second class if its score is at least 0.3. `notes` are kept with the
        version for good, together with the git commit and the sample's hash.
        """
        options |= {"tables": tables, "threshold": threshold, "notes": notes}
        return self._upload(["model", "push"], name, model, sample, monitor, requirements, code, options)

    def release(
        self,
        name: str,
        model: Any,
        *,
        sample: Any = None,
        monitor: Any = False,
        requirements: Iterable[str] | None = None,
        code: "Iterable[str | os.PathLike[str]] | None" = None,
        tables: Any = (),
        threshold: float | None = None,
        notes: Mapping[str, object] | None = None,
        canary: float | None = None,
        **options: Any,
    ) -> Version:
        """Like `push`, and rolls the version out as `starling release` does. With `wait=True` it may raise `RolledBack`.

        `canary=10` gives the version 10% of the traffic until `promote` or `rollback`.
        """
        options |= {"tables": tables, "threshold": threshold, "notes": notes}
        with tempfile.TemporaryDirectory(prefix="starling-") as folder:
            if canary is not None:
                if options.get("template") or options.get("wait"):
                    raise InvalidRequest("`canary` lasts until `promote`, so it excludes `template` and `wait`")
                options["template"] = Path(folder, "canary.yaml")
                options["template"].write_text(json.dumps(canary_template(canary)))
            return self._upload(["release"], name, model, sample, monitor, requirements, code, options)

    def promote(self, name: str, version: str | None = None, **options: Any) -> None:
        """Approves the model's running rollout, which goes on once its checks pass. `full=True` does not wait for them.

        Without a rollout, `version` gets all traffic. Keywords are flags of `rollout promote`, or of `route set`.
        """
        if version is not None:
            self.command("route", "set", name, f"{version}=100", **options)
        elif rollout := self._route(name).get("owner"):
            self.command("rollout", "promote", rollout, **options)
        else:
            raise InvalidRequest(
                f"{name} has no running rollout; `versions` shows how the last one ended, and "
                f"promote({name!r}, VERSION) gives a version all traffic"
            )
        route = self._route(name)
        show(traffic_summary(name, route))
        if route.get("owner"):
            advice = "" if options.get("full") else f" promote({name!r}, full=True) moves the traffic at once."
            show(f"The rollout goes on once the new version has answered enough requests to pass its checks.{advice}")

    def rollback(self, name: str) -> str:
        """Returns the traffic to the previous version, and returns its label. Each call goes back one more version."""
        target = self._json("get", "models", name)[0].get("rollback")
        if not target:
            raise InvalidRequest(f"{name} has no earlier version to return to; promote({name!r}, VERSION) chooses one")
        if target["rollout"]:
            self.command("rollout", "undo", target["rollout"])
        else:
            self.command("route", "set", name, f"{target['version']}=100")
        return str(target["version"])

    def versions(self, name: str) -> "pandas.DataFrame":
        """A row for each version, with its share of the traffic, its requests, and its last rollout."""
        model = self._json("get", "models", name)[0]
        return reports.versions(model, self._route(name), self._json("get", "rollouts", name))

    def predict(
        self,
        name: str,
        rows: Any,
        *,
        version: str | None = None,
        key: str | None = None,
        params: dict[str, Any] | None = None,
    ) -> "pandas.DataFrame":
        """`rows` are a DataFrame, a Series, an array, a tensor, a list of rows, or a dict as in plain JSON.

        Returns the outputs with the index of `rows`, and the columns that `feedback` needs. `key` is the routing key.
        """
        import pandas

        path = f"/v1/models/{quote(name, safe='')}" + (f"/versions/{quote(str(version), safe='')}" if version else "")
        written = {
            one: value if isinstance(value, str) else json.dumps(frames.plain(value))
            for one, value in (params or {}).items()
        }
        query = urlencode(written | ({} if key is None else {"routing_key": key}))
        path += f":predict?{query}" if query else ":predict"
        if isinstance(rows, Mapping):
            for label, values in rows.items():
                if frames.library_of(values) == "polars":
                    arrow_data.refuse_nan(values, f"'{label}'")
            predictions = frames.joined([self._predict(path, dict(rows), None)])
            predictions.attrs[NUMBERED_ROWS] = len(predictions)
            return predictions
        has_index = hasattr(rows, "iloc")
        table = frames.converted(rows)
        arrow_data.refuse_nan(rows, "`rows`")
        rows = table
        count = frames.count(rows)
        index = rows.index if hasattr(rows, "iloc") else pandas.RangeIndex(count)
        predictions = self._predict_in_parts(path, rows, index) if count else pandas.DataFrame(index=index)
        if not has_index:
            predictions.attrs[NUMBERED_ROWS] = count
        return predictions

    def feedback(
        self, predictions: "pandas.DataFrame", *, labels: Any = None, rewards: Any = None, **fields: Any
    ) -> int:
        """Sends the true outcomes or the rewards for rows that `predict` has returned, and returns their number.

        A Series of pandas is matched by its index, and other values by position. Rows without a value are left for
        later. Further keywords are fields of each item, such as `metric`. A reward belongs to a whole request, so
        predict each unit's rows in a call of their own.
        """
        if (labels is None) == (rewards is None):
            raise InvalidRequest("give either `labels` or `rewards`")
        values = aligned(rewards if labels is None else labels, predictions)
        items = []
        for decision, row, value in zip(predictions.starling_decision, predictions.starling_row, values, strict=True):
            kind = "flag" if isinstance(value, bool) else "label" if isinstance(value, str) else "value"
            place = {} if labels is None else {"row": int(row)}
            items += [] if value is None else [{"decision": decision, **place, kind: value, **frames.plain(fields)}]
        if labels is None and len({item["decision"] for item in items}) < len(items):
            raise InvalidRequest("several rows are from one request, which has only one reward")
        for start in range(0, len(items), ROWS_MAX):
            results = json.loads(self._transport.post("/v1/feedback", items[start : start + ROWS_MAX])[0])["results"]
            if rejected := [one for one in results if one["verdict"] in REJECTED]:
                verdict, reason = rejected[0]["verdict"], rejected[0].get("reason")
                raise REJECTED[verdict](f"{len(rejected)} of {len(results)} items are rejected: {reason or verdict}")
            if labels is None and (lost := [one for one in results if one["verdict"] in ("late", "duplicate")]):
                warnings.warn(
                    f"{len(lost)} rewards do not count: {lost[0].get('reason') or lost[0]['verdict']}", stacklevel=2
                )
        return len(items)

    def query(self, sql: str, *, allow_missing: bool = False) -> "pandas.DataFrame":
        """Runs SQL on the inference log. Nested columns become flat, such as `inputs.age`. It needs pyarrow.

        It fails if the rows of a node cannot be read, unless `allow_missing` is true.
        """
        import pyarrow.parquet

        options = {"allow_missing": True} if allow_missing else {}
        answer, headers = self._transport.post("/v1/query", {"sql": sql, "format": "parquet", **options})
        if notes := headers["x-starling-notes"]:
            warnings.warn(notes, stacklevel=2)
        table = pyarrow.parquet.read_table(io.BytesIO(answer))
        while any(pyarrow.types.is_struct(field.type) for field in table.schema):
            table = table.flatten()
        nullable = {
            name: "UInt64" if column.type == pyarrow.uint64() else "Int64"
            for name, column in zip(table.column_names, table.columns, strict=True)
            if pyarrow.types.is_integer(column.type) and column.null_count
        }
        return table.to_pandas(integer_object_nulls=True).astype(nullable)

    def quality(self, name: str, *versions: str, as_frame: bool = False, **options: Any) -> Any:
        """The report of `starling quality`, as its JSON. Keywords are its flags.

        `as_frame=True` returns a row for each version, or for each metric if two versions are compared.
        """
        report = self._json("quality", name, *versions, on_message=(lambda _: None) if as_frame else show, **options)
        if not as_frame:
            return report
        for note in report["notes"]:
            warnings.warn(note, stacklevel=2)
        return reports.quality(report, by_period=bool(options.get("every")))

    def drift(self, name: str, *, reference: Any = None, **options: Any) -> "pandas.DataFrame":
        """The report of `starling drift`, with a row for each input and output. Keywords are its flags.

        `reference` is a table or the path of one, such as the training data.
        """
        messages: list[str] = []
        with tempfile.TemporaryDirectory(prefix="starling-") as folder:
            reference = reference_file(reference, folder, None)
            report = self._json("drift", name, on_message=messages.append, reference=reference, **options)
        notes = [line.partition(": ")[2] for line in messages if line.startswith(NOTICES)]
        for note in dict.fromkeys(notes + reports.drift_notes(report)):
            warnings.warn(note, stacklevel=2)
        return reports.drift(report)

    def explain(
        self, decision: str | None = None, *, model: str | None = None, where: str | None = None, **options: Any
    ) -> Any:
        """The record of a prediction, as the JSON of `starling explain`. Keywords are its flags, such as `row`.

        Give a prediction id, or a model and a condition in SQL. `predictions` lists up to 20 logged rows, the newest
        first, each with its label, its factors and its version's provenance.
        """
        if (decision is None) == (model is None) or decision is not None and where is not None:
            raise InvalidRequest("give either a prediction id, or `model` and `where`")
        return self._json("explain", *filter(None, [decision]), model=model, where=where, **options)

    def command(self, *arguments: object, **options: Any) -> str:
        """Runs any command of `starling` on this cluster, and returns what it prints."""
        return self._program().run([*arguments, *flags(options)])

    def _program(self) -> Binary:
        if self._binary is None:
            raise InvalidRequest("this call runs `starling`, which needs the gRPC address: connect(SERVER, url=...)")
        return self._binary

    def _json(self, *arguments: object, on_message: Callable[[str], object] = show, **options: Any) -> Any:
        return json.loads(self._program().run([*arguments, "--output=json", *flags(options)], on_message))

    def _route(self, name: str) -> Any:
        return next(iter(self._json("get", "routes", name)), {})

    def _predict_in_parts(self, path: str, rows: Any, index: Any) -> "pandas.DataFrame":
        """Halves the parts only after a 413, because a ranking and a reward belong to a whole request."""
        parts = []
        start, size = 0, ROWS_MAX
        limit = f"one call takes at most {ROWS_MAX}" if len(index) > ROWS_MAX else None
        while start < len(index):
            span = range(start, min(start + size, len(index)))
            try:
                parts.append(self._predict(path, frames.taken(rows, span), index[span.start : span.stop], limit))
                start = span.stop
            except TooLarge as error:
                if len(span) == 1:
                    raise
                size = (len(span) + 1) // 2
                limit = limit or f"they must fit into one request: {error}"
        predictions: pandas.DataFrame = frames.joined(parts)
        if size < ROWS_MAX:
            predictions.attrs[HALVED] = True
        return predictions

    def _predict(self, path: str, rows: Any, index: Any, limit: str | None = None) -> "pandas.DataFrame":
        """`limit` is the reason why these rows are only a part of the caller's."""
        answer, headers = self._transport.post(
            path, frames.encoded(frames.as_table(rows)), {"x-starling-classes": "true"}
        )
        answered = json.loads(answer)
        answered = answered if isinstance(answered, list) else [answered]
        ranked = headers["x-starling-ranked-rows"]
        if ranked is not None and limit:
            raise InvalidRequest(f"the model ranks its rows, so {limit}")
        places = list(range(len(answered))) if ranked is None else [int(one) for one in ranked.split(",") if one]
        frame = frames.as_frame(answered, json.loads(headers["x-starling-classes"] or "{}"))
        frame["starling_decision"] = headers["x-starling-decision"]
        frame["starling_row"] = places
        frame["starling_version"] = headers["x-starling-version"]
        frame.index = places if index is None else index[places]
        return frame

    def _upload(
        self,
        command: list[str],
        name: str,
        model: Any,
        sample: Any,
        monitor: Any,
        requirements: Any,
        code: Any,
        options: dict[str, Any],
    ) -> Version:
        from . import saving, thresholds
        from .chains import is_path

        model, threshold = thresholds.split(model, options.pop("threshold"))
        if not isinstance(tables := options.pop("tables"), (list, tuple)):
            tables = [tables]
        if notes := options.pop("notes"):
            options["note"] = [f"{name}={'' if text is None else text}" for name, text in notes.items()]
        if not isinstance(names := options.get("json_outputs"), str | None):
            options["json_outputs"] = ",".join(names) or None
        paths = model if type(model) is list and model else [model]
        has_object = not all(map(is_path, paths))
        if sample is None and (monitor is True or has_object):
            raise InvalidRequest("an object, and `monitor=True`, need `sample`: rows like those of the training")
        if frames.library_of(sample) == "pyarrow":
            arrow_data.refuse_unused_values([sample], "`sample`")
        with tempfile.TemporaryDirectory(prefix="starling-") as temporary:
            folder, table = Path(temporary, "model"), sample if monitor is True else monitor
            folder.mkdir()
            saved = None
            if has_object and (type(model) is list or inspection.is_network(model)):
                from . import networks

                saved = networks.save(model, sample, folder, requirements, code, self._program(), tables, options)
            elif has_object:
                saved = saving.save(model, sample, folder, requirements, code, self._program(), tables=tables)
            elif requirements is not None or code is not None:
                raise InvalidRequest(
                    "`requirements` and `code` are for an object; put such files into the model's folder"
                )
            elif sample is not None:
                options = {"sample": sample if is_path(sample) else folder / "sample.json", **options}
                if not is_path(sample):
                    saving.write_sample(sample, folder / "sample.json")
            if sample is not None and not is_path(sample):
                options["automatic_note"] = sample_notes.describe(sample)
            if threshold is not None and saved:
                thresholds.add_to_saved(folder, saved, paths[-1], threshold)
            elif threshold is not None:
                paths = thresholds.add_to_paths(paths, options, threshold)
            if (table := reference_file(table, temporary, saved)) and saved:
                saved.check_monitoring()
            shows_all = options.get("wait") or options.get("dry_run")
            messages = PushMessages(temporary, None if shows_all else NOTICES if saved else NOTICES + PACKING)
            paths = [folder] if saved else paths
            version = self._send(command, name, paths, {"monitor": table, **options}, saved, messages)
        if options.get("no_wait"):
            show(f"{name} {version.label} is uploaded")
        elif not shows_all:
            self._summarize(version)
        return version

    def _send(
        self,
        command: list[str],
        name: str,
        paths: list[Any],
        options: dict[str, Any],
        saved: "Saved | None",
        messages: PushMessages,
    ) -> Version:
        notes = saved.notes if saved else []
        for note in notes:
            show(f"note: {note}")
        try:
            result = self._json(*command, name, *map(os.fspath, paths), on_message=messages, **options)
        except StarlingError as error:
            reason = messages.reworded(str(error))
            advice = saved.advice_for(reason) if saved and isinstance(error, InvalidRequest) else ""
            raise type(error)(f"{reason}\n{advice}".strip()) from None
        engine = result["engine"]
        if saved and saved.comparison:
            engine = f"{engine or 'ONNX Runtime'}; {saved.comparison}"
        warned = list(map(messages.reworded, result["warnings"]))
        return Version(name, result["label"], engine, warned, result["rollout"], notes)

    def _summarize(self, version: Version) -> None:
        show(f"{version.model} {version.label} is ready" + (f": {version.engine}" if version.engine else ""))
        route = self._route(version.model)
        if list(reports.shares(route)) != [version.label]:
            advice = f"promote({version.model!r}, {version.label!r}) gives {version.label} all of it."
            next_step = f"Rollout {route['owner']} is running." if route.get("owner") else advice
            show(f"{traffic_summary(version.model, route)} {next_step}")


def reference_file(table: Any, folder: str, saved: "Saved | None") -> Any:
    """Writes a table into the folder, and returns its path. Returns a path, `None` and `False` as they are."""
    from . import saving
    from .chains import is_path

    if table is False or table is None or is_path(table):
        return table
    saving.write_reference(table, file := Path(folder, "training-rows.jsonl"), saved)
    return file


def canary_template(percent: Any) -> dict[str, Any]:
    """Its gates are those of `starling release` without a template."""
    if isinstance(percent, bool) or not isinstance(percent, numbers.Real) or not 0 < float(percent) < 100:
        raise InvalidRequest("`canary` must be a percentage above 0 and below 100, such as 10")
    steps = [{"weight": f"{round(float(percent), 4):g}%", "pause": "untilApproved"}, {"weight": "100%"}]
    spec = {"strategy": {"canary": {"steps": steps}}}
    return {"apiVersion": "starling/v1", "kind": "Template", "metadata": {"name": "canary"}, "spec": spec}


def traffic_summary(name: str, route: Any) -> str:
    split = ", ".join(f"{label} ({share * 100:g}%)" for label, share in reports.shares(route).items())
    return f"The traffic of {name} goes to {split or 'no version'}."
