"""What is read from the cluster for a takeover, in addition to `ApplyFacts`."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from sturdis.model.facts import Unavailable
from sturdis.model.manifests import Manifest

Listing = Sequence[Manifest] | Unavailable


@dataclass(frozen=True)
class Admission:
    """The API server's response to creating the new pod in a dry run."""

    pod: Manifest | None = None
    """The pod with the changes of admission controllers, or None if it was rejected."""
    rejection: str = ""


@dataclass(frozen=True)
class Inventory:
    """The new pod, and the objects that affect it or the old pod."""

    rendered_pod: Manifest
    admission: Admission | Unavailable = field(default_factory=Admission)
    objects: Sequence[Manifest] = ()
    """The namespace's workloads, quotas and objects that can select pods."""
    unlisted: Mapping[str, str] = field(default_factory=dict)
    """The resources and API groups that are missing from `objects`, each with the reason."""
    all_pods: Listing = ()
    """The pods of all namespaces that have not terminated."""
    nodes: Listing = ()
    namespaces: Listing = ()
    volume: Manifest | Unavailable | None = None
    """The PersistentVolume with the data."""
    policy_violations: Sequence[str] | Unavailable = ()
    """The API server's warnings about pods that violate the new Pod Security level."""
    routed_services: frozenset[str] | Unavailable = frozenset()
    """The names of the Services that have the old pod as an endpoint."""
    password_hashes: Mapping[str, str] = field(default_factory=dict, repr=False)
    """The SHA-256 hash of each value in the password Secret."""
    conf_files: Sequence[str | Unavailable] = field(default=(), repr=False)
    """The contents of the .conf files in the ConfigMaps that the old server mounts."""
    applications: Listing = ()
    """The Argo CD Applications."""
    tracked: Sequence[Manifest] = field(default=(), repr=False)
    """The metadata of what the pods refer to, and of the replaced Application's objects."""
    unreadable: Mapping[str, str] = field(default_factory=dict)
    """The objects that are missing from `tracked`, each with the reason."""
    prometheuses: Listing = ()
    outside_objects: Listing = field(default=(), repr=False)
    """The monitors and network policies outside the namespace."""

    @property
    def new_pod(self) -> Manifest:
        """The new pod as the API server would create it, or else as it is rendered."""
        admitted = self.admission.pod if isinstance(self.admission, Admission) else None
        return admitted or self.rendered_pod

    @property
    def visible_pods(self) -> Sequence[Manifest]:
        """The pods of all namespaces, or only of this one if the others cannot be listed."""
        return self.get_objects("Pod") if isinstance(self.all_pods, Unavailable) else self.all_pods

    def get_objects(self, *kinds: str) -> list[Manifest]:
        """Return the namespace's objects of the given kinds."""
        return [manifest for manifest in self.objects if manifest["kind"] in kinds]

    def list_everywhere(self, *kinds: str) -> list[Manifest]:
        """Like `get_objects`, but include `outside_objects`."""
        outside = () if isinstance(self.outside_objects, Unavailable) else self.outside_objects
        return [manifest for manifest in (*self.objects, *outside) if manifest["kind"] in kinds]


def format_name(manifest: Manifest) -> str:
    """Return an object's name as kubectl prints it, such as `service/redis`."""
    return f"{manifest['kind'].lower()}/{manifest['metadata']['name']}"


def get_labels(manifest: Manifest) -> dict[str, str]:
    return dict((manifest.get("metadata") or {}).get("labels") or {})
