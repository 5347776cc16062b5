"""Runs one model for a node, which has started this process: loads it, describes it, and answers run after run."""

import contextlib
import gc
import importlib.util
import json
import os
import socket
import sys

from . import byte_code, errors, home, process, versions
from .environments import packages, writers
from .loaders import hints, imports, misreads, models, outside_files, probabilities, trained
from .fingerprint import fingerprint
from .loaded import Version
from .loaders.independence import LIBRARIES
from .serving.runs import Runs
from .serving.wire import ANSWER, FAILED, Wire

# New objects between two collections while a library loads. The default of 700 takes a tenth of its import.
LOADING_THRESHOLD = 100_000


def main():
    order = json.loads(sys.argv[1])
    # `packages` starts an interpreter in the place of this one, and passes the files on.
    is_continued = len(sys.argv) > 2
    files = [int(number) for number in sys.argv[2:]] if is_continued else take_over_input()
    socket_number, memory, lifeline = files
    process.die_with_the_node(lifeline)
    process.go_before_the_node()
    wire = Wire(socket_number, memory)
    try:
        os.chdir("model")
        packages.prepare(order, files)
        home.make_writable()
        if order["compile"]:
            # The node ends this process if it has the model in its cache.
            wire.send(ANSWER, fingerprint(order["kind"], order["file"]))
            wire.next_frame()
        if order["max_memory_bytes"]:
            process.limit_memory(order["max_memory_bytes"])
        byte_code.keep(order["byte_code"])
        versions.heed_warnings()
        step_files = [step["file"] for step in order["steps"] if step["file"]]
        own_code = imports.prefer_own(step_files)
        read_files = outside_files.OutsideFiles()
        if Version.read().mlserver_settings:
            return serve_class(wire, own_code, read_files)
        writers.check(order["file"], step_files)
        thresholds = gc.get_threshold()
        # The user's own code may leave large garbage, or set a threshold itself.
        is_saved = order["kind"] not in ("code", "mlflow")
        if is_saved:
            gc.set_threshold(LOADING_THRESHOLD)
        runs, calls = load(wire, order, read_files)
        if is_saved:
            gc.set_threshold(*thresholds)
        versions.stop_heeding()
        probabilities.check(runs)
        read_files.report(own_code.outside_modules())
        plan = plan_of(runs, order)
        if runs.loaded.is_stateless:
            skip_argument_checks()
        # The loaded objects stay, so the collector need not look at them after every few runs. This goes before the
        # description, because the node then times the first runs.
        gc.collect()
        gc.freeze()
        runs.describe(plan, has_offers=bool(calls))
    except BaseException as error:
        errors.show(error)
        packages.fall_back(error, order, files)
        wire.send(FAILED, errors.load_reply(error))
        return 1
    if calls:
        from .native_calls.offers import make_offers

        make_offers(runs, calls)
    process.note_spare_memory()
    while frame := wire.next_frame():
        wire.send(*runs.answer(frame[1]))
    return 0


def serve_class(wire: Wire, own_code: imports.OwnCode, read_files: outside_files.OutsideFiles) -> int:
    from .loaders.mlserver_classes import ClassRuns

    runs = ClassRuns(wire, Version.read())
    versions.stop_heeding()
    read_files.report(own_code.outside_modules())
    runs.describe()
    process.note_spare_memory()
    while frame := wire.next_frame():
        wire.send(*runs.answer(frame[1]))
    return 0


def skip_argument_checks():
    """scikit-learn checks the arguments of its own inner calls, which is a tenth of a small prediction. Only the user's
    code could pass wrong ones. The checks of the data stay."""
    sklearn = sys.modules.get("sklearn")
    if sklearn and "skip_parameter_validation" in sklearn.get_config():
        sklearn.set_config(skip_parameter_validation=True)


def take_over_input():
    """The input of the process is a socket to the node, by which the other files come. The model gets an empty
    input."""
    number = os.dup(0)
    with open(os.devnull) as nothing:
        os.dup2(nothing.fileno(), 0)
    with socket.socket(fileno=os.dup(number)) as node:
        _, files, _, _ = socket.recv_fds(node, 1, 2)
    return number, *files


def load(wire, order, files):
    """Uses the first way to call the model that answers its sample, as in training if that is known. If none does,
    the first error is the reason. Also returns the calls that may become native."""
    version = Version.read()
    first_error = None
    for prepare in models.ways_to_call(order["kind"], order["file"], order["steps"], version):
        loaded = None
        try:
            loaded = prepare()
            try:
                from .serving import arrays as tensors
            except ModuleNotFoundError:
                from .serving import lists as tensors
            problems = misreads.check(loaded, order["kind"], version)
            with recording_of(loaded, order) as calls:
                runs = Runs(wire, tensors, loaded, version, files.watching_call)
            runs.trained_rows = trained.rows_compared(runs, order["kind"], version)
        except errors.Misfit as error:
            # This way works, so its error says more than that of an earlier one.
            first_error = first_error if isinstance(first_error, errors.Misfit) else error
        except Exception as error:
            if loaded and loaded.advice and not versions.advice(error):
                advised = errors.NotServable(f"{loaded.advice} ({errors.words(error)})")
                advised.__cause__, error = error, advised
            elif loaded and loaded.call and order["kind"] != "mlflow" and not isinstance(error, errors.NotServable):
                vars(error)[errors.CALL_ADVICE] = hints.for_failed_call(loaded.call, loaded.samples[0])
            first_error = first_error or error
        else:
            # No other way is tried, because the stored version would take this one again.
            for problem in [*problems, *loaded.problems]:
                trained.refuse_unless_compared(problem, version, order["kind"] == "code")
            return runs, calls
    raise first_error


def recording_of(loaded, order):
    if not order["native_calls"] or not loaded.declares_no_state or LIBRARIES.isdisjoint(sys.modules):
        return contextlib.nullcontext()
    from .native_calls.recording import recording

    return recording()


def plan_of(runs, order):
    """None if no export is tried. The exporter needs numpy, which a model.py may lack."""
    advises = order["tracing"] == "advise" and not LIBRARIES.isdisjoint(sys.modules)
    if not order["compile"] and not advises:
        return None
    if importlib.util.find_spec("numpy") is None:
        return {"prevented": "it calls no fitted model"}
    from .compiler.export import advise, export

    plan = export(runs, order["kind"], order["tracing"] == "compile") if order["compile"] else None
    if advises and (plan is None or "prevented" in plan):
        advise(runs, order["kind"])
    return plan


if __name__ == "__main__":
    sys.exit(main())
