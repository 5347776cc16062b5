"""Carries out the events of a plan while callers go on, and changes what the world expects.

Each function takes the world, a model and a generator, and says what it has done; None if there was nothing to do.
"""

import json
import random
import time
from contextlib import contextmanager

from package_index import uninstall

from life import checks, traffic
from life.models import SPELLINGS, changed_inputs, first_inputs, make_version
from life.world import NODES_AT_FIRST, require, side_by_side
from node import eventually

NODES_MAX = 4
FILLERS_MAX = 30
TEMPLATE = {
    "interval": "100ms",
    "strategy": {"canary": {"steps": [{"weight": "50%", "pause": "500ms"}, {"weight": "100%"}]}},
    "gates": [],
}
# The manual lets a kill lose the log rows of the last 10 ms. A busy machine stretches those.
LOSS_SECONDS = 1
REJECTED, ROLLED_BACK = 5, 7
REMOVALS = ("replace", "scale_in", "kill_and_join", "small_disks")


def create(world, model, draw):
    node = draw.choice(world.nodes)
    world.apply("Model", model.name, model.manifest(), node)
    if model.settings.begins_with_mistake:
        for node in world.nodes:
            world.routes(node)
            traffic.mistake(world, model, node, draw)


@contextmanager
def under_traffic(world, models, draw, may_repeat=False):
    has_stream = world.stream.model in models
    # The amount of traffic depends on timing, and must not change what the event draws next.
    own = random.Random(draw.random())
    if has_stream:
        world.stream.send(own, is_calm=False)
    with traffic.Caller(world, models, list(world.nodes), own):
        yield
    if has_stream:
        world.stream.receive(may_repeat)


@contextmanager
def changing_route(world, model, draw, *outcomes):
    """While the block runs, the old and the new versions may answer. Afterwards the route is one of `outcomes`."""
    model.set_route({label: 0 for route in outcomes for label in route} | model.route)
    with under_traffic(world, [model], draw):
        yield
    route = world.routes(draw.choice(world.nodes))[model.name]
    require(route in outcomes, "the route is the one that was asked for", model.name, route, outcomes)
    model.set_route(route)


def changed_by_hand(model):
    model.since_apply = model.since_apply and "promoted and changed"


def sample_of(version):
    return ["--sample", version.sample] if version.sample else []


def push(world, model, draw):
    inputs, change = changed_inputs(model.made[draw.choice(sorted(model.labels))].inputs, draw, may_add=True)
    version, engine = model.make(inputs, draw), ["--engine", "python"] * (model.name == "pickled")
    arguments = [model.name, version.path, "--label", version.label, *sample_of(version), *engine]
    with under_traffic(world, [model], draw):
        world.run("model", "push", *arguments, node=draw.choice(world.nodes))
    model.labels.add(version.label)
    return f"{version.label} with {change}"


def release_command(model, version, live):
    new = [name for name in version.inputs if name not in live.inputs]
    flags = ["--label", version.label, *sample_of(version), *(["--new-inputs", ",".join(new)] if new else [])]
    return ["release", model.name, version.path, "--template", "quick", "--wait", *flags]


def release(world, model, draw, is_plain=False):
    if len(model.route) > 1:
        route(world, model, draw, {model.main().label: 100})
    live = model.main()
    inputs, change = changed_inputs(live.inputs, draw, may_add=model.settings.sends_early)
    version = model.make(live.inputs if is_plain else inputs, draw)
    command = release_command(model, version, live)
    with changing_route(world, model, draw, {version.label: 100}):
        world.run(*command, node=draw.choice(world.nodes))
    model.labels.add(version.label)
    model.promotions.append((f"{model.name}-{version.label}", live, version))
    model.since_apply = "promoted"
    if not is_plain and draw.random() < 0.3:
        # A pipeline that runs again changes nothing.
        world.run(*command, node=draw.choice(world.nodes))
    return f"{version.label} with {change}"


def apply(world, model, draw):
    first = {"v1": 100}
    outcomes = {None: [first], "promoted": [model.route], "promoted and changed": [first, model.route]}
    with changing_route(world, model, draw, *outcomes[model.since_apply], *[model.route] * model.is_first_newest):
        world.apply("Model", model.name, model.manifest(), draw.choice(world.nodes))
    model.is_first_newest |= "v1" not in model.labels
    model.labels.add("v1")
    if model.route == first:
        changed_by_hand(model)
    return f"the first manifest, which leaves {model.route}"


def route(world, model, draw, shares=None):
    if shares is None:
        if len(model.labels) == 1:
            push(world, model, draw)
        labels = draw.sample(sorted(model.labels), draw.choice([1, 2, 2]))
        shares = dict(zip(labels, [100] if len(labels) == 1 else [60, 40], strict=True))
    words = [f"{label}={share}" for label, share in shares.items()]
    if shares != model.route:
        changed_by_hand(model)
    with changing_route(world, model, draw, shares):
        world.run("route", "set", model.name, *words, "--force", node=draw.choice(world.nodes))
    return " ".join(words)


def rollback(world, model, draw):
    def can_undo(rollout, stable, candidate):
        return model.route == {candidate.label: 100} and stable.label in model.labels and rollout not in model.undone

    if not (model.promotions and can_undo(*model.promotions[-1])):
        release(world, model, draw)
    rollout, stable, candidate = model.promotions[-1]
    with changing_route(world, model, draw, {stable.label: 100}):
        world.run("rollout", "undo", rollout, node=draw.choice(world.nodes))
        # The next run of the pipeline must not bring the model back.
        world.run(*release_command(model, candidate, stable), node=draw.choice(world.nodes), codes=[ROLLED_BACK])
    model.undone.add(rollout)
    changed_by_hand(model)
    return f"from {candidate.label} to {stable.label}"


def go_back(world, model, draw, obstacle, reason):
    """A rollback to any earlier version moves the traffic or says why not. It works once the obstacle is gone."""
    while len(model.labels) < 3:
        release(world, model, draw)
    target = model.made[draw.choice(sorted(model.labels - set(model.route)))]
    wanted, node = {target.label: 100}, draw.choice(world.nodes)
    with obstacle(world, model, target), changing_route(world, model, draw, wanted, model.route):
        done = node.attempt("route", "set", model.name, f"{target.label}=100", "--force")
    is_refused = done.returncode == REJECTED and reason in " ".join(done.stderr.split())
    require(is_refused or done.returncode == 0, "a rollback works or gives its reason", done.stderr)
    require(is_refused != (model.route == wanted), "a rollback says whether it has moved the traffic", done.stderr)
    changed_by_hand(model)
    route(world, model, draw, wanted)
    return f"to {target.label}, {'refused at first' if is_refused else 'at once'}"


@contextmanager
def failing_index(world, _, target):
    """The disks lack the target's package, as they do after all machines were replaced."""
    world.index.down.add(target.package())
    for data in world.directories:
        uninstall(data, target.package())
    yield
    world.index.down.clear()


@contextmanager
def full_memory(world, model, _):
    """Further models take the memory of all versions without traffic. An idle model would lose its own too."""
    names, draw = [], world.plan.generator("fillers")
    filler = make_version("onnx", world.number(), first_inputs("onnx"), world.folder / "fillers", draw)
    while world.plan.has_budget and not model.settings.is_idle and len(names) < FILLERS_MAX:
        names.append(f"filler-{len(names)}")
        if world.nodes[0].attempt("model", "push", names[-1], filler.path).returncode != 0:
            break
    yield
    for name in names:
        world.nodes[0].attempt("model", "delete", name)


def go_back_without_index(world, model, draw):
    return go_back(world, model, draw, failing_index, "cannot be installed")


def go_back_without_memory(world, model, draw):
    return go_back(world, model, draw, full_memory, "memory")


def delete(world, model, draw):
    """Callers still send `tenure`, so the last version that takes it has to stay."""
    taking = [label for label in model.labels if "tenure" in model.made[label].inputs]
    needed = taking if len(taking) == 1 and not model.settings.sends_early else []
    if not (unused := sorted(model.labels - set(model.route) - set(needed))):
        return None
    label = draw.choice(unused)
    with under_traffic(world, [model], draw):
        world.run("model", "delete", model.name, "--version", label, node=draw.choice(world.nodes))
    model.labels.remove(label)
    return label


def recreate(world, model, draw):
    """Deletes the model, and applies its first manifest. The log keeps its rows."""
    world.run("model", "delete", model.name, node=draw.choice(world.nodes))
    model.labels, model.promotions, model.since_apply = {"v1"}, [], None
    model.is_first_newest = False
    model.set_route({"v1": 100})
    create(world, model, draw)
    return "the whole model"


def forget(world, model, draw):
    field = draw.choice(["ref", "email" if model.settings.hash else "ref", "monthly_fee", "monthly_fee"])
    name = f'inputs."{draw.choice(SPELLINGS[field])}"' if field in SPELLINGS else f"kept.{field}"
    node = draw.choice(world.nodes)
    chosen = draw.choice([it.row for it in model.answered.values() if it.row["monthly_fee"] in traffic.FEES])
    condition = f"{name} = {chosen[field]!r}"

    def is_done():
        done = node.attempt("forget", model.name, "--where", condition)
        # A node that has just come back may still count as down.
        require(done.returncode in (0, 3), "`forget` works", condition, done.stderr)
        return done.returncode == 0

    eventually("`forget` reaches all nodes", is_done)
    erased = [ref for ref, answered in model.answered.items() if answered.row[field] == chosen[field]]
    for ref in erased:
        del model.answered[ref]
    model.forgotten.update(erased)
    return f"{condition}, {len(erased)} rows"


def restart(world, _, draw, is_kill=False):
    node = world.nodes.pop(draw.randrange(len(world.nodes)))
    models = list(world.models.values())
    with under_traffic(world, models, draw, may_repeat=True):
        began = time.monotonic()
        if is_kill:
            node.kill()
            for answered in [answered for model in models for answered in list(model.answered.values())]:
                if answered.node is node and answered.at > began - LOSS_SECONDS:
                    answered.copies_min = 0
        else:
            node.end()
            require(node.exit_code() == 0, "a node stops in order", node.log())
        world.stream.send(draw, is_calm=False)
        for model in models:
            traffic.by_json(world, model, draw.choice(world.nodes), draw, is_calm=False)
        world.start_node(node.data)
    return node.data.name


def kill(world, model, draw):
    return restart(world, model, draw, is_kill=True)


def join(world, _, draw):
    if len(world.nodes) == NODES_MAX:
        return None
    with under_traffic(world, list(world.models.values()), draw, may_repeat=True):
        world.start_node()
    return world.nodes[-1].data.name


def take_node(world, draw, among=None):
    """Chooses a node that callers stop using, and has it log rows that no query has copied."""
    node = draw.choice(among or world.nodes)
    for model in world.models.values():
        traffic.by_json(world, model, node, draw)
    world.nodes.remove(node)
    return node


def remove(world, node, draw):
    """Returns the warnings."""
    done = draw.choice(world.nodes).attempt("node", "remove", node.node_id(), "--yes")
    require(done.returncode == 0, "`node remove` works", done.stderr)
    eventually("a removed node ends", lambda: not node.is_running())
    world.directories.remove(node.data)
    return done.stderr


def retire(world, draw, way, among=None):
    node = take_node(world, draw, among)
    with under_traffic(world, list(world.models.values()), draw, may_repeat=True):
        if "drained" in way:
            world.run("node", "drain", node.node_id())
        if "stopped" in way:
            node.end()
            require(node.exit_code() == 0, "a node stops in order", node.log())
        warnings = remove(world, node, draw)
        require(not warnings, "a node that leaves in order loses nothing", warnings)
    return f"{node.data.name}, {way}"


def replace(world, _, draw):
    """As the guide says."""
    world.start_node()
    world.run("status", "--wait", "--timeout", f"{checks.QUIET_SECONDS}s", node=world.nodes[-1])
    return retire(world, draw, "running", among=world.nodes[:-1])


def scale_in(world, _, draw):
    if len(world.nodes) == NODES_AT_FIRST:
        world.start_node()
    checks.clean_status(world)
    return retire(world, draw, draw.choice(["stopped", "stopped", "drained", "drained and stopped"]))


def kill_and_join(world, _, draw):
    """A replacement joins while the killed node's transaction still blocks the offsets of the stream."""
    checks.clean_status(world)
    pause, own = draw.uniform(5, 20), random.Random(draw.random())
    # The queries copy all earlier rows, so only later ones may be lost.
    checks.same_log_everywhere(world)
    copied_at, node = time.monotonic(), take_node(world, draw)
    is_caught = world.stream.pause_in_transaction(node, own)
    node.kill()
    time.sleep(pause)
    world.start_node()
    world.stream.send(own, is_calm=False, count=100)
    world.stream.receive(may_repeat=True)
    for answered in [answered for model in world.models.values() for answered in model.answered.values()]:
        if answered.node in (node, None) and answered.at > copied_at:
            answered.copies_min = 0
    warnings = remove(world, node, draw)
    require("may be lost" in " ".join(warnings.split()), "`node remove` names a loss", warnings)
    world.has_lost_node = True
    return f"{node.data.name} {'in' if is_caught else 'outside'} a transaction, and a join after {pause:.0f} s"


def small_disks(world, model, draw):
    """No disk has space for a copy, except that of a new node."""
    if not world.disks:
        return None
    for disk in world.disks:
        disk.shrink(free_reserves=1.95)
    restarted = restart(world, model, draw)
    replaced = replace(world, model, draw)
    for node in world.nodes:
        traffic.by_json(world, model, node, draw)
    for disk in world.disks:
        disk.enlarge()
    return f"restarted {restarted}, and replaced {replaced}"


def job(world, model, draw):
    return traffic.by_job(world, model, draw.choice(world.nodes), draw)


def audit(world, model, draw):
    return checks.inference_log(world, model, draw) + "; " + checks.privacy(world, draw)


def weeks(world, *_):
    """Weekly releases must leave nothing behind: no process of a Python model, and no memory of an ONNX file."""

    def series(of):
        name, growth = of
        model, own = world.models[name], world.plan.generator(f"weeks of {name}")
        # The previous version stays loaded, and the first release may unload many.
        for _ in range(2):
            release(world, model, own, is_plain=True)
        before = growth.measure(world)
        for _ in range(growth.releases):
            release(world, model, own, is_plain=True)
        growth.require_none(world, before)

    side_by_side(series, [("coded", checks.processes), ("onnx", checks.memory)])
    return "of releases"


EVENTS = {it.__name__: it for it in (push, release, apply, route, rollback, delete, recreate, forget)}
EVENTS |= {it.__name__: it for it in (restart, kill, join, replace, scale_in, kill_and_join, job, audit, weeks)}
EVENTS |= {it.__name__: it for it in (go_back_without_index, go_back_without_memory, small_disks)}


def between_events(world, event, draw):
    """Every node has the expected routes, and answers by them. A node that has just started gets all models."""
    expected = {name: model.route for name, model in world.models.items()}
    for node in world.nodes:
        routes = world.routes(node)
        require(routes == expected, "a route changes only when it is asked to", json.dumps(routes), expected)
    is_about_nodes = event is None or event.kind in ("restart", "kill", "join", *REMOVALS)
    names = list(world.models) if is_about_nodes else [event.model, draw.choice(list(world.models))]
    for model in [world.models[name] for name in names]:
        for way in (traffic.by_json, traffic.by_grpc, traffic.by_json):
            way(world, model, world.nodes[-1] if is_about_nodes else draw.choice(world.nodes), draw)
        if draw.random() < 0.2:
            traffic.mistake(world, model, draw.choice(world.nodes), draw)
    world.stream.send(draw)
    world.stream.receive(may_repeat=is_about_nodes)
    if event and event.kind in REMOVALS:
        checks.same_log_everywhere(world)
