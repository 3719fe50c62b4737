"""Reads the environment and the values with which Helm installed a chart of `render --helm`.

The chart prints them in a comment, so that its objects stay equal to the rendered ones. Helm keeps
that comment in the release's manifest, also for a subchart.
"""

import base64
import gzip
import re
import zlib
from typing import Any

import msgspec

from sturdis.model import formats
from sturdis.model.manifests import Manifest
from sturdis.model.spec import Spec, overrides

VALUES_COMMENT_PREFIX = "# sturdis values of"
"""The prefix of the chart's comment. NAMESPACE/NAME, a colon and JSON follow it."""

RELEASE_NAMESPACE = "meta.helm.sh/release-namespace"
"""Annotation with the namespace of the Secrets in which Helm stores a release."""


class ReleaseOverrides(msgspec.Struct, frozen=True):
    """The settings that a Helm release overrides in the base config."""

    environment: dict[str, Any]
    """The spec keys that the release's environment overrides."""
    values: dict[str, Any]
    """The spec keys that Helm values override."""


def deployed_labels(release: str) -> dict[str, str]:
    """Return the labels of the Secret with the deployed revision of a release."""
    return {"owner": "helm", "name": release, "status": "deployed"}


def apply_release_overrides(spec: Spec, secret: Manifest, *, keep_environment: bool) -> Spec:
    """Return the spec with the settings of a release; unchanged if it has no readable record.

    Args:
        spec: The deployment.
        secret: Helm's Secret of the release.
        keep_environment: The user has chosen an environment, so only the values are added.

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
