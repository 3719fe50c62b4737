"""Create, crash, restart, disconnect and reconnect nodes."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path

from tests.cluster.machine import processes
from tests.cluster.machine.places import BRIDGE, DNS, GATEWAY, NODES, PODS, POOL_LABEL, STATE, Node

RESOLV_CONF = STATE / "resolv.conf"
IMAGES = STATE / "images"
"""Lists the image archives, pause image first. Out-of-date nodes import all of them."""
DUMMY_RESOLV_CONF = "nameserver 127.0.0.1\n"
STORE = STATE / "images-of-all"
"""The containerd image store shared by all nodes."""
SCRIPT = Path(__file__).with_name("node.sh")
REMOVAL_SECONDS = 10


def prepare(archives: list[Path]) -> None:
    """Write the shared node configuration and import the initial images."""
    RESOLV_CONF.write_text(DUMMY_RESOLV_CONF)
    (STATE / "pods-resolv.conf").write_text("")
    _write_image_list(archives)
    STORE.mkdir()
    (STORE / "containerd.toml").write_text(_build_containerd_config(STORE, STORE / "state"))
    config = ("--config", STORE / "containerd.toml")
    pid = processes.spawn("images", processes.CONTROL, "containerd", *config)
    processes.wait("containerd listens", (STORE / "containerd.sock").is_socket)
    for archive in archives:
        _import(STORE, archive)
    os.kill(pid, signal.SIGTERM)
    os.waitpid(pid, 0)


def _write_image_list(archives: list[Path]) -> None:
    IMAGES.write_text("".join(f"{archive}\n" for archive in archives))


def _import(folder: Path, archive: Path) -> None:
    socket = folder / "containerd.sock"
    processes.run("ctr", "--address", socket, "--namespace", "k8s.io", "images", "import", archive)


def load_new(archives: list[Path]) -> None:
    """Import on every running node the archives that are new since it started."""
    new = set(archives) - {Path(line) for line in IMAGES.read_text().splitlines()}
    for node in NODES if new else ():
        if is_running(node):
            for archive in new:
                _import(node.folder, archive)
        else:
            (node.folder / "images").unlink(missing_ok=True)  # it imports all when it starts
    _write_image_list(archives)


def start(node: Node, binaries: Path) -> None:
    """Start a new or crashed node without waiting for it to become ready."""
    if not node.folder.exists():
        node.folder.mkdir()
        _link_images(node)
    _connect(node)
    _configure(node)
    environment = {
        "NODE": node.name,
        "CGROUP": node.namespace,
        "ADDRESS": node.address,
        "FOLDER": str(node.folder),
        "STATE": str(STATE),
        "BINARIES": str(binaries),
        "PODS": PODS,
        "PAUSE": IMAGES.read_text().splitlines()[0],
        "LABEL": f"{POOL_LABEL}={node.pool}",
    }
    processes.spawn(
        node.name, node.name,
        # Not `ip netns exec`, which mounts a /sys anew that shows no cgroups.
        "nsenter", f"--net=/run/netns/{node.namespace}",
        "unshare", "--mount", "--propagation", "private", "bash", SCRIPT, env=environment,
    )  # fmt: skip


def is_running(node: Node) -> bool:
    """Return whether any of the node's processes is running."""
    return any(True for _pid in processes.iter_member_pids(node.name))


def crash(node: Node) -> None:
    """Simulate a power failure by disconnecting the node and killing its processes."""
    disconnect(node)
    processes.kill(node.name)


def disconnect(node: Node) -> None:
    """Disconnect the node from the network, leaving its processes running."""
    subprocess.run(["ip", "link", "set", node.link, "down"], capture_output=True, check=False)


def reconnect(node: Node) -> None:
    """Undo `disconnect`."""
    processes.run("ip", "link", "set", node.link, "up")


def has_images(node: Node) -> bool:
    """Whether the node has imported all of its images."""
    return (node.folder / "images").exists()


def remove(node: Node) -> None:
    """Stop a node and remove its resources, even if it only partially started."""
    crash(node)
    for command in (("ip", "link", "del", node.link), ("ip", "netns", "del", node.namespace)):
        subprocess.run(command, capture_output=True, check=False)
    for line in reversed(Path("/proc/self/mounts").read_text().splitlines()):
        mounted = line.split()[1]
        if mounted.startswith(f"{node.folder}/"):
            subprocess.run(["umount", "--lazy", mounted], capture_output=True, check=False)
    _remove_cgroups(node)
    shutil.rmtree(node.folder, ignore_errors=True)


def _remove_cgroups(node: Node) -> None:
    deadline = time.monotonic() + REMOVAL_SECONDS
    top = Path("/sys/fs/cgroup")
    for group in [top / node.namespace, *top.glob(f"*/{node.namespace}")]:
        # The kernel lets go of a group's processes shortly after they ended.
        while group.exists() and time.monotonic() < deadline:
            for folder, _folders, _files in os.walk(group, topdown=False):
                with contextlib.suppress(OSError):
                    Path(folder).rmdir()


def _link_images(node: Node) -> None:
    """Hard-link the read-only image files into a new node."""
    ours = STORE / "containerd"
    theirs = node.folder / "containerd"
    processes.run("cp", "--archive", "--link", ours, theirs)
    for database in ours.glob("*/*.db"):
        processes.run("cp", "--remove-destination", database, theirs / database.relative_to(ours))
    (node.folder / "images").touch()


def _connect(node: Node) -> None:
    """Give the node its network: namespace, link to the bridge, and the route to its pods."""
    inside = ("ip", "-netns", node.namespace)
    if not Path("/run/netns", node.namespace).exists():
        processes.run("ip", "netns", "add", node.namespace)
        processes.run(
            "ip", "link", "add", node.link, "type", "veth",
            "peer", "name", "eth0", "netns", node.namespace,
        )  # fmt: skip
        processes.run("ip", "link", "set", node.link, "master", BRIDGE)
        processes.run(*inside, "address", "add", f"{node.address}/24", "dev", "eth0")
        forward = "net.ipv4.ip_forward=1"
        processes.run("ip", "netns", "exec", node.namespace, "sysctl", "-qw", forward)
    for link in ("lo", "eth0"):
        processes.run(*inside, "link", "set", link, "up")
    reconnect(node)
    processes.run(*inside, "route", "replace", "default", "via", GATEWAY)
    processes.run("ip", "route", "replace", node.pods, "via", node.address)


def _configure(node: Node) -> None:
    cni = node.folder / "cni"
    cni.mkdir(exist_ok=True)
    (cni / "10.conflist").write_text(json.dumps(_build_cni_config(node)))
    (node.folder / "containerd.toml").write_text(
        _build_containerd_config(node.folder, Path("/run/containerd/state"))
    )
    (node.folder / "kubelet.json").write_text(json.dumps(_build_kubelet_config(node)))


def _build_cni_config(node: Node) -> dict[str, object]:
    addresses = {
        "type": "host-local",
        "ranges": [[{"subnet": node.pods}]],
        "routes": [{"dst": "0.0.0.0/0"}],
    }
    bridge = {
        "type": "bridge",
        "bridge": "cni0",
        "isGateway": True,
        "hairpinMode": True,
        "ipam": addresses,
    }
    return {"cniVersion": "0.4.0", "name": "pods", "plugins": [bridge]}


def _build_containerd_config(folder: Path, state: Path) -> str:
    return f"""version = 2
root = "{folder}/containerd"
state = "{state}"
[grpc]
  address = "{folder}/containerd.sock"
[plugins."io.containerd.internal.v1.opt"]
  path = "{folder}/opt"
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "cluster.test/pause:1"
  restrict_oom_score_adj = true   # the machine may lack CAP_SYS_RESOURCE
  disable_apparmor = true
[plugins."io.containerd.grpc.v1.cri".cni]
  bin_dir = "/usr/lib/cni"
  conf_dir = "{folder}/cni"
[plugins."io.containerd.grpc.v1.cri".containerd]
  snapshotter = "{_detect_snapshotter()}"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
  runtime_type = "io.containerd.runc.v2"
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc.options]
  BinaryName = "/usr/bin/crun"
"""


def _detect_snapshotter() -> str:
    """Return `overlayfs`, or `native` if the state directory does not support overlays."""
    with tempfile.TemporaryDirectory(dir=STATE) as folder:
        for name in ("lower", "upper", "work", "all"):
            Path(folder, name).mkdir()
        options = f"lowerdir={folder}/lower,upperdir={folder}/upper,workdir={folder}/work"
        mount = ("mount", "-t", "overlay", "overlay", "-o", options, f"{folder}/all")
        tried = subprocess.run(["unshare", "--mount", *mount], capture_output=True, check=False)
    return "native" if tried.returncode else "overlayfs"


def _build_kubelet_config(node: Node) -> dict[str, object]:
    return {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "address": node.address,
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "cgroupDriver": "cgroupfs",
        "cgroupRoot": f"/{node.namespace}",
        "clusterDNS": [DNS],
        "clusterDomain": "cluster.local",
        "containerRuntimeEndpoint": f"unix://{node.folder}/containerd.sock",
        # Kubernetes' own 10 s to 5 minutes would make tests wait.
        "crashLoopBackOff": {"maxContainerRestartPeriod": "2s"},
        "enforceNodeAllocatable": [],
        "evictionHard": {"memory.available": "50Mi"},
        "failSwapOn": False,
        "featureGates": {
            "KubeletCrashLoopBackOffMax": True,
            "KubeletInUserNamespace": True,  # where CAP_SYS_RESOURCE is missing
        },
        "healthzBindAddress": "127.0.0.1",
        "imageGCHighThresholdPercent": 100,
        "nodeLeaseDurationSeconds": 8,  # renewed each 2 s; see control_plane.GRACE_SECONDS
        "nodeStatusReportFrequency": "5m",  # the default, unless the next is set
        "nodeStatusUpdateFrequency": "4s",
        "podLogsDir": str(node.folder / "podlogs"),
        "resolvConf": str(STATE / "pods-resolv.conf"),
        "volumePluginDir": str(node.folder / "volumeplugins"),
    }
