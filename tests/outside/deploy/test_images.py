"""Builds the three images from deploy/Dockerfile, and serves a model from each with its own user and command.

It needs root, buildah and debootstrap, but no registry and no container engine. debootstrap makes the two base images.
In the stand-in for the Rust image, `cargo` only installs the binary under test.
"""

import json
import os
import re
import shutil
import ssl
import subprocess
import tempfile
import unittest
from pathlib import Path

from onnx_file import identity
from package_index import write_wheel

from node import BINARY, ROOT

STORE = Path(os.environ.get("IMAGE_STORE", ROOT / ".cache/images"))
DEBIAN, RUST = "docker.io/library/debian:bookworm-slim", "docker.io/library/rust:1.100-bookworm"
BUILDAH = ["buildah", "--root", STORE / "storage", "--runroot", STORE / "run"]
GUIDE = (ROOT / "docs/guides/operate/containers-and-systemd.md").read_text()
[(CREATE_TOKEN, LOGIN)] = re.findall(r"(?m)^docker exec starling (.*) \| (.*)$", GUIDE)
# Its arguments are the image's command. Without STARLING_DATA_DIR, a command finds no secret, as outside of the container.
SERVE_AND_PREDICT = f"""
id -u
"$@" >/tmp/node.log 2>&1 &
trap 'kill $! 2>/dev/null || true; wait; cat /tmp/node.log >&2' EXIT
for attempt in $(seq 600); do starling cluster status >/dev/null 2>&1 && break; sleep 0.1; done
starling secret certificate >/tmp/ca.pem
test "$(curl --silent --noproxy '*' --cacert /tmp/ca.pem -o /dev/null -w '%{{http_code}}' https://localhost:8000/v2/models)" = 401
export XDG_CONFIG_HOME=/tmp/config
{CREATE_TOKEN} | env -u STARLING_DATA_DIR {LOGIN} >&2
unset STARLING_DATA_DIR
starling model push echo /model >&2
echo '{{"x": 1.5}}' | starling predict echo --input -
# As `docker stop`. The script fails unless the entry point exits with 0.
kill -TERM $!
wait $!
"""
PYTHON_MODEL = 'import numpy\nsample = {"x": numpy.ones(2)}\npredict = lambda rows: {"y": rows["x"]}\n'
# Only uv writes its version into an environment's pyvenv.cfg.
MODEL_WITH_WHEEL = """
import pathlib, sys, rules
assert "\\nuv = " in pathlib.Path(sys.prefix, "pyvenv.cfg").read_text()
sample = {"x": [1.0, 2.0]}
predict = lambda rows: {"y": [x * rules.FACTOR for x in rows["x"]]}
"""


def run(*command):
    done = subprocess.run(command, capture_output=True, text=True, timeout=1800, check=False)
    if done.returncode:
        raise AssertionError(f"{command} ended with {done.returncode}:\n{done.stdout[-3000:]}\n{done.stderr[-3000:]}")
    return done.stdout.strip()


def make_debian_image(folder):
    run("debootstrap", "--variant=minbase", "bookworm", folder / "debian")
    container = run(*BUILDAH, "from", "scratch")
    run(*BUILDAH, "add", container, folder / "debian", "/")
    # pip has to trust the same certificates as on this machine, which may use a proxy.
    run(*BUILDAH, "add", container, Path(ssl.get_default_verify_paths().cafile).resolve(), "/etc/pip.crt")
    path = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
    run(*BUILDAH, "config", "--env", "PIP_CERT=/etc/pip.crt", "--env", path, container)
    run(*BUILDAH, "commit", "--rm", container, DEBIAN)


def make_rust_image(folder):
    container = run(*BUILDAH, "from", "--pull-never", DEBIAN)
    (folder / "cargo").write_text("#!/bin/sh\ninstall -D /src/starling /src/target/dist/starling\n")
    run(*BUILDAH, "add", "--chmod", "755", container, folder / "cargo", "/usr/local/bin/cargo")
    run(*BUILDAH, "commit", "--rm", "--timestamp", "0", container, RUST)


class ImagesTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        if os.geteuid() or not all(map(shutil.which, ("buildah", "debootstrap", "ip"))):
            raise AssertionError("run this as root, after `apt-get install buildah debootstrap iproute2`")
        cls.folder = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="starling-images-")))
        if DEBIAN not in run(*BUILDAH, "images", "--format", "{{.Name}}:{{.Tag}}"):
            make_debian_image(cls.folder)
        make_rust_image(cls.folder)
        cls.addClassCleanup(run, *BUILDAH, "rmi", "--prune")
        shutil.copytree(ROOT / "deploy", cls.folder / "context/deploy")
        run("strip", "-o", cls.folder / "context/starling", BINARY)

    def setUp(self):
        self.model = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="starling-model-")))

    def assert_serves(self, target, expected):
        context, image = self.folder / "context", f"starling:{target}"
        # Isolation by chroot needs neither cgroups nor a container network.
        options = ["--isolation", "chroot", "--pull-never", "--layers", "--format", "docker", "--target", target]
        run(*BUILDAH, "build", *options, "--file", context / "deploy/Dockerfile", "--tag", image, context)
        config = json.loads(run(*BUILDAH, "inspect", "--type", "image", image))["Docker"]["config"]
        container = run(*BUILDAH, "from", "--pull-never", image)
        self.addCleanup(run, *BUILDAH, "rm", container)
        run(*BUILDAH, "add", "--chmod", "755", container, self.model, "/model")
        # The image's command listens on all addresses, so it gets a network namespace of its own.
        isolated = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "-"]
        script = ["sh", "-ec", SERVE_AND_PREDICT, "-", *config["Entrypoint"], *config["Cmd"]]
        user, answer = run(*isolated, *BUILDAH, "run", "--isolation", "chroot", container, *script).split("\n", 1)
        self.assertEqual((user, json.loads(answer)["outputs"]), ("10001", {"y": [expected]}))

    def test_the_plain_image_serves_an_onnx_model(self):
        (self.model / "model.onnx").write_bytes(identity([("x", "y", "FP32", [-1])]))
        self.assert_serves("base", 1.5)

    def test_the_image_with_python_serves_code(self):
        (self.model / "model.py").write_text(PYTHON_MODEL)
        self.assert_serves("python", 1.5)

    def test_the_image_with_uv_installs_the_wheels_of_a_model(self):
        (self.model / "model.py").write_text(MODEL_WITH_WHEEL)
        (self.model / "requirements.txt").write_text("rules==1.0\n")
        write_wheel(self.model / "wheels", "rules", "1.0", "FACTOR = 2\n")
        self.assert_serves("uv", 3.0)


if __name__ == "__main__":
    unittest.main()
