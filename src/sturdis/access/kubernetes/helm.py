"""Reads the environment and values that a `render --helm` chart was installed with.

The chart writes them to a comment, so that its objects stay identical to the rendered objects. Helm
preserves the comment in the release manifest, even for a subchart.
"""

import base64
import gzip
import re
import zlib
from collections.abc import Iterable
from typing import Any

import msgspec

from sturdis.model import formats
from sturdis.model.manifests import Manifest
from sturdis.model.spec import Spec, overrides

VALUES_COMMENT_PREFIX = "# sturdis values of"
"""Prefix of the chart's values comment, followed by `NAMESPACE/NAME: JSON`."""

RELEASE_NAMESPACE = "meta.helm.sh/release-namespace"
"""Annotation giving the namespace of a Helm release's Secrets."""

CHART_ANNOTATION = "sturdis/chart"
"""Annotation on a release's client Service, with the name of the chart."""


class ReleaseOverrides(msgspec.Struct, frozen=True):
    """The settings that a Helm release overrides in the base config."""

    environment: dict[str, Any]
    """The spec keys that the release's environment overrides."""
    values: dict[str, Any]
    """The spec keys that Helm values override."""


def list_release_names(chart: str, services: Iterable[Manifest]) -> list[str]:
    """Return the names under which a chart's releases run, given a namespace's Services."""
    return sorted(
        service["metadata"]["name"]
        for service in services
        if (service["metadata"].get("annotations") or {}).get(CHART_ANNOTATION) == chart
    )


def deployed_labels(release: str) -> dict[str, str]:
    """Return the labels that select the Secret for a release's deployed revision."""
    return {"owner": "helm", "name": release, "status": "deployed"}


def apply_release_overrides(spec: Spec, secret: Manifest, *, keep_environment: bool) -> Spec:
    """Apply a Helm release's recorded settings to the spec, if they can be read.

    Args:
        spec: The deployment config.
        secret: The Helm release Secret.
        keep_environment: Keep the user's chosen environment and apply only the values.

    Raises:
        FormatError: `format.newer`.
    """
    head = re.escape(f"{VALUES_COMMENT_PREFIX} {spec.namespace}/{spec.name}: ")
    record = re.search(rf"(?m)^{head}(.*)$", _decode_manifest(secret))
    if record is None:
        return spec
    formats.require_readable(f"the chart of {secret['metadata']['name']}", record[1])
    try:
        installed = msgspec.json.decode(record[1], type=ReleaseOverrides)
        environment = {} if keep_environment else installed.environment
        return overrides.apply_overrides(spec, environment | installed.values)
    except msgspec.DecodeError:
        return spec


def _decode_manifest(secret: Manifest) -> str:
    """Return the release's manifest, or an empty string if the Secret cannot be decoded."""
    try:
        # Helm encodes the gzipped JSON, and Kubernetes encodes that again.
        packed = base64.b64decode(base64.b64decode(secret["data"]["release"]))
        return str(msgspec.json.decode(gzip.decompress(packed))["manifest"])
    except (LookupError, TypeError, ValueError, OSError, EOFError, zlib.error):
        return ""
