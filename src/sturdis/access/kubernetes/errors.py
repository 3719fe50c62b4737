"""Converts API server and HTTP client errors into `ClusterError`."""

import ssl
import time
from collections.abc import Mapping
from typing import Any

import httpx2

from sturdis.errors import ClusterError, SturdisError
from sturdis.model.commands import Commands
from sturdis.model.facts import Unavailable
from sturdis.model.manifests import Ref, ResourceKind
from sturdis.model.running_command import suggest
from sturdis.text.units import join_with_semicolons

UNAUTHORIZED = 401
FORBIDDEN = 403
NOT_FOUND = 404
CONFLICT = 409
TOO_MANY_REQUESTS = 429
SERVER_ERROR = 500

MAX_CONFLICTS_SHOWN = 5
"""Maximum number of conflicting fields listed in an error. The rest are only counted."""

MIGRATED_OWNER_SUFFIX = 'by "sturdis"'
"""The field manager reported in conflicts on a Service that `migrate` has redirected."""


def unreachable_error(server: str, error: Exception, commands: Commands) -> ClusterError:
    """Build the error for an unreachable API server."""
    return ClusterError(
        "cluster.unreachable",
        f"cannot reach the API server {server}",
        why=_describe_root_cause(error),
        do="select another cluster with --context CTX, or test the connection:\n"
        f"  {commands.kubectl('cluster-info', namespace='')}",
    )


def connection_lost_error(server: str, error: Exception) -> ClusterError:
    """Build the error for a dropped connection or an incomplete response."""
    return ClusterError(
        "cluster.lost",
        f"the API server {server} did not send a complete response",
        why=_describe_root_cause(error),
        do="try again. Changes that were already applied are not applied twice",
    )


def request_rejected_error(
    status: int, answer: Mapping[str, Any], verb: str, what: Ref | str, commands: Commands
) -> ClusterError:
    """Return the error for a request that the API server refused.

    Args:
        status: The HTTP status code.
        answer: The response body, usually a Status object.
        verb: The request's RBAC verb.
        what: The requested object or path.
        commands: Builds suggested commands for the cluster.
    """
    message = str(answer.get("message") or f"HTTP status {status}")
    if status == UNAUTHORIZED:
        return ClusterError(
            "cluster.denied",
            "the API server rejected the credentials for this context",
            why=message,
            do="log in to the cluster again, then check which user you are:\n"
            f"  {commands.kubectl('auth', 'whoami', namespace='')}",
        )
    if status == FORBIDDEN and " cannot " in message:
        return _forbidden_error(message, verb, what, commands)
    if status == NOT_FOUND:
        return _not_found_error(answer, what, message, commands)
    if status == CONFLICT:
        return _conflict_error(answer, what, commands)
    return ClusterError(
        "cluster.refused",
        f"the API server refused to {verb} {what}",
        why=_format_causes(answer) or message,
        do="fix the problem in sturdis.yaml or in the cluster, then try again",
    )


def get_retry_delay(response: httpx2.Response, until: float) -> int | None:
    """Return the retry delay in seconds, or None if the request should not be retried.

    The API server requests a retry, without making any changes, when it is busy or its cache is
    stale. As in client-go, only the status and `Retry-After` are considered. `until` is the retry
    deadline on the monotonic clock.
    """
    status = response.status_code
    header = response.headers.get("Retry-After", "")
    if not header.isdecimal() or (status != TOO_MANY_REQUESTS and status < SERVER_ERROR):
        return None
    seconds = max(1, int(header))
    return seconds if time.monotonic() + seconds <= until else None


def format_permission_advice(
    verb: str, kind: ResourceKind, namespace: str, commands: Commands
) -> str:
    """Explain how to request a permission and verify it with `kubectl auth can-i`."""
    check = commands.kubectl("auth", "can-i", verb, kind.resource, namespace=namespace)
    return f"ask your cluster administrator for this permission. To check it, run:\n  {check}"


def _forbidden_error(message: str, verb: str, what: Ref | str, commands: Commands) -> ClusterError:
    advice = f"list your permissions:\n  {commands.kubectl('auth', 'can-i', '--list')}"
    if isinstance(what, Ref):
        advice = format_permission_advice(verb, what.kind, what.namespace, commands)
    return ClusterError(
        "cluster.forbidden", f"you do not have permission to {verb} {what}", why=message, do=advice
    )


def _not_found_error(
    body: Mapping[str, Any], what: Ref | str, message: str, commands: Commands
) -> ClusterError:
    details = body.get("details") or {}
    if details.get("kind") == "namespaces" and isinstance(what, Ref) and what.namespace:
        create = commands.kubectl("create", "namespace", what.namespace, namespace="")
        return ClusterError(
            "cluster.not_found",
            f"namespace {what.namespace} does not exist, so it cannot contain {what}",
            why=message,
            do="create the namespace, or ask your cluster administrator to create it, then try "
            "again:\n"
            f"  {create}",
        )
    return ClusterError(
        "cluster.not_found",
        f"{what} does not exist",
        why=message,
        do=f"create the deployment:\n  {commands.sturdis('apply')}",
    )


def _conflict_error(body: Mapping[str, Any], what: Ref | str, commands: Commands) -> ClusterError:
    causes = (body.get("details") or {}).get("causes") or []
    if not causes:
        return ClusterError(
            "cluster.conflict",
            f"{what} was modified while this command was running",
            why=str(body.get("message", "")),
            do="run the same command again",
        )
    fields = [
        f"{cause.get('field', '?')} {_parse_conflict_owner(cause.get('message', ''))}"
        for cause in causes
    ]
    if str(what).startswith("service/") and all(
        field.endswith(MIGRATED_OWNER_SUFFIX) for field in fields
    ):
        return ClusterError(
            "cluster.conflict",
            f"{what} now points to another server",
            why="`sturdis migrate` moved its clients there, and the old server rejects writes",
            do=f"leave the Service as it is, or undo the migration with "
            f"`{suggest('migrate', '--from', 'OLD', '--abort')}`",
        )
    return ClusterError(
        "cluster.conflict",
        f"some fields of {what} are managed by another tool",
        why=join_with_semicolons(fields, MAX_CONFLICTS_SHOWN),
        do="revert the changes made with that tool, or take over the fields:\n"
        f"  {commands.sturdis('apply', '--adopt')}",
    )


def _parse_conflict_owner(message: str) -> str:
    """Return the owner named by `conflict with "kubectl-edit" using apps/v1`."""
    return f"by {message.removeprefix('conflict with ').partition(' using ')[0]}"


def _format_causes(body: Mapping[str, Any]) -> str:
    causes = (body.get("details") or {}).get("causes") or []
    field_messages = ((cause.get("field"), cause.get("message", "")) for cause in causes)
    return "; ".join(
        f"{field}: {message}" if field else message for field, message in field_messages
    )


def _describe_root_cause(error: Exception) -> str:
    """Return the innermost non-empty message in an exception chain."""
    cause: BaseException | None = error
    text = ""
    while cause is not None:
        if isinstance(cause, ssl.SSLCertVerificationError):
            return f"its certificate is not trusted: {cause.verify_message}"
        text = str(cause) or text
        cause = cause.__cause__ or cause.__context__
    if text:
        return text
    if isinstance(error, httpx2.ConnectTimeout):
        return "the connection timed out"
    return (
        "the request timed out"
        if isinstance(error, httpx2.TimeoutException)
        else type(error).__name__
    )


def to_unavailable(error: SturdisError) -> Unavailable:
    """Convert an error into an `Unavailable` that explains why a value could not be read."""
    if error.code == "cluster.forbidden":
        return Unavailable(error.what)
    return Unavailable(f"{error.what}: {error.why}")
