"""Configures lightkube, the independent client that the cluster tests observe with."""

import re

import msgspec
from lightkube.config import models
from lightkube.config.kubeconfig import SingleConfig

from sturdis.access.kubernetes.kubeconfig import kubeconfig_error, load


def load_lightkube_config(context: str | None) -> SingleConfig:
    """Convert a kubeconfig context to a lightkube client configuration.

    Raises:
        ClusterError: `load` fails, or the context has a key that lightkube ignores.
    """

    selection = load(context)
    cluster, user = msgspec.to_builtins((selection.cluster, selection.user))
    if ignored := {"as", "proxy-url", "tls-server-name"} & {*cluster, *user}:
        raise kubeconfig_error(f"lightkube does not support {', '.join(sorted(ignored))}")
    if "exec" in user:  # lightkube lacks v1, whose output is the same
        user["exec"]["apiVersion"] = re.sub("/v1$", "/v1beta1", user["exec"]["apiVersion"])
        user["exec"]["env"] = [{"value": ""} | item for item in user["exec"].get("env", ())]
    return SingleConfig(
        selection.name,
        models.Context(selection.name, namespace=selection.namespace),
        msgspec.convert(cluster, models.Cluster),
        msgspec.convert(user, models.User),
    )
