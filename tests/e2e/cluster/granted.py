"""Machines that let a node do what a file of deploy/ grants, and nothing else: without a container engine or systemd."""

import os
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path

from node import BINARY, FETCHED_RUNTIME, HANG_SECONDS

RUNTIME = Path(os.environ.get("ORT_DYLIB_PATH") or FETCHED_RUNTIME)
# The system's programs, further files and folders by path, and nothing else. Only what is mounted as a folder of its own
# can be written to.
ENTER = """
set -e
root=$1 user=$2 groups=$3; shift 3
mount --make-rprivate /
mount --bind "$root" "$root"
for name in usr bin sbin lib lib64; do
    if [ -L "/$name" ]; then cp --no-dereference "/$name" "$root/$name"
    elif [ -d "/$name" ]; then mkdir "$root/$name"; mount --bind "/$name" "$root/$name"; fi
done
mount -o remount,bind,ro "$root/usr"
mount -t tmpfs none "$root/usr/local"
mkdir "$root/dev" "$root/proc"
mount --rbind /dev "$root/dev"
mount -t proc none "$root/proc"
while [ "$1" != -- ]; do
    mkdir -p "$root$(dirname "$1")"
    if [ -d "$2" ]; then mkdir "$root$1"; else touch "$root$1"; fi
    mount --bind "$2" "$root$1"
    shift 2
done
shift
mount -o remount,ro "$root/usr/local"
mount -o remount,bind,ro "$root"
exec chroot --userspec="$user" --groups="$groups" "$root" "$@"
"""


class Network:
    """A network of its own with these machines, by name."""

    def __init__(self, names):
        self.holders = [subprocess.Popen(["unshare", "--net", "sleep", "infinity"]) for _ in range(len(names) + 1)]
        own = os.readlink("/proc/self/ns/net")
        for holder in self.holders:
            # Until then it has the network of this process.
            while os.readlink(f"/proc/{holder.pid}/ns/net") == own:
                time.sleep(0.01)
        switch, *machines = self.holders
        self.addresses = {name: f"10.77.0.{number}" for number, name in enumerate(names, 1)}
        self.machines = dict(zip(names, machines))
        self._run(switch, "ip link add switch type bridge && ip link set switch up")
        for number, (name, machine) in enumerate(self.machines.items(), 1):
            self._run(switch, f"ip link add port{number} type veth peer name eth0 netns {machine.pid}")
            self._run(switch, f"ip link set port{number} master switch up")
            address = f"ip address add {self.addresses[name]}/24 dev eth0"
            self._run(machine, f"ip link set lo up && {address} && ip link set eth0 up")

    def inside(self, name):
        return self._inside(self.machines[name])

    def _inside(self, holder):
        return ["nsenter", f"--net=/proc/{holder.pid}/ns/net"]

    def _run(self, holder, command):
        subprocess.run([*self._inside(holder), "sh", "-c", command], check=True)

    def close(self):
        for holder in self.holders:
            holder.kill()
            holder.wait()


class Machine:
    """One machine of the network. `files`: paths with what they hold, a text or another file. `folders`: paths that the
    user may write to, with the folder outside, or None for a new one.
    """

    def __init__(self, network, name, files, folders, user=10001, group=None):
        self._inside = network.inside(name)
        self._folder = Path(tempfile.mkdtemp(prefix="starling-granted-", dir="/var/tmp"))
        self._folder.chmod(0o755)
        (self._folder / "root").mkdir()
        self._user, self._group = user, group or user
        names = "".join(f"{address} {names}\n" for names, address in network.addresses.items())
        self.outside = {}
        for number, (path, content) in enumerate({"/etc/hosts": f"127.0.0.1 localhost\n{names}", **files}.items()):
            if isinstance(content, str):
                (self._folder / f"file-{number}").write_text(content)
                content = self._folder / f"file-{number}"
            self.outside[path] = content
        for number, (path, folder) in enumerate(folders.items()):
            if folder is None:
                folder = self._folder / f"folder-{number}"
                folder.mkdir()
                os.chown(folder, user, user)
            self.outside[path] = folder
        self._process = self._log = None
        # The file with the cluster's secret, as a path outside, if the node requires TLS and tokens.
        self.secret = None

    def start(self, command, environment):
        """Runs a command as the first process there, with this environment and no other."""
        mounts = [str(word) for pair in self.outside.items() for word in pair]
        user = f"{self._user}:{self._user}"
        enter = ["sh", "-c", ENTER, "sh", str(self._folder / "root"), user, str(self._group), *mounts, "--"]
        spaces = ["unshare", "--mount", "--pid", "--cgroup", "--fork"]
        self._log = open(self._folder / "log", "wb")
        self._process = subprocess.Popen(
            [*self._inside, *spaces, *enter, *command],
            env={"PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", **environment},
            stdin=subprocess.DEVNULL, stdout=self._log, stderr=self._log,
        )

    def try_to(self, *words, limit_seconds=HANG_SECONDS):
        """A command of the CLI, typed on this machine by somebody who may write everywhere."""
        secret = ["env", f"STARLING_SECRET_FILE={self.secret}"] if self.secret else []
        server = "https://localhost:8001" if self.secret else "127.0.0.1:8001"
        command = [*self._inside, *secret, BINARY, "--server", server, *words]
        return subprocess.run(command, capture_output=True, text=True, timeout=limit_seconds)

    def status_without_token(self, port, path):
        """The HTTP status for a caller that has only the cluster's certificate."""
        (authority := self._folder / "ca.pem").write_text(self.run("secret", "certificate"))
        options = ["--silent", "--noproxy", "*", "--cacert", authority, "--write-out", "%{http_code}"]
        command = [*self._inside, "curl", *options, "--output", os.devnull, f"https://localhost:{port}{path}"]
        return int(subprocess.run(command, capture_output=True, check=True, timeout=HANG_SECONDS).stdout)

    def run(self, *words, **limit):
        done = self.try_to(*words, **limit)
        if done.returncode:
            raise AssertionError(f"{words} ended with {done.returncode}: {done.stderr}\n{self.log()[-4000:]}")
        return done.stdout

    def log(self):
        return (self._folder / "log").read_text(errors="replace")

    def close(self):
        if self._process:
            # The first process of its own space takes all others with it. It does not end with `unshare`: whoever
            # becomes another user forgets that it should.
            pid = self._process.pid
            for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
                os.kill(int(child), signal.SIGKILL)
            self._process.kill()
            self._process.wait()
            self._log.close()
        shutil.rmtree(self._folder)
