"""The regular expressions and annotated types that constrain the values of a spec."""

from typing import Annotated

from msgspec import Meta, Struct

from sturdis.text import units


class Section(Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """A mapping of the spec. Unknown keys are rejected."""


DNS_LABEL = "^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$"
"""RFC 1123, as Kubernetes accepts a Namespace's name."""

DNS_SUBDOMAIN = r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$"
"""RFC 1123, as Kubernetes accepts most names; at most 253 characters."""

SUBDOMAIN_OR_EMPTY = f"^$|{DNS_SUBDOMAIN}"

SHORT_NAME = "^[a-z]([-a-z0-9]{0,50}[a-z0-9])?$"
"""An RFC 1035 label, as for a Service's name, but of at most 52 characters. That leaves room for
the revision hash that a StatefulSet appends."""

IMAGE_REFERENCE = (
    r"^([a-z0-9]([-.a-z0-9]*[a-z0-9])?(:[0-9]{1,5})?/)?"
    r"[a-z0-9]+([._-]+[a-z0-9]+)*(/[a-z0-9]+([._-]+[a-z0-9]+)*)*"
    r"(:[A-Za-z0-9_][-.A-Za-z0-9_]{0,127})?(@sha256:[0-9a-f]{64})?$"
)
"""The grammar of OCI image references: [HOST[:PORT]/]PATH[:TAG][@DIGEST]."""

_NOT_ASCII = (
    r"\u00a1-\u061b\u061d-\u200d\u2010-\u2027\u202f-\u2065\u206a-\ud7ff\ue000-\ufefe\uff00-\ufffd"
    "\U00010000-\U0010ffff"  # no escape for these works in both Python and JSON Schema
)
"""Characters of any script, without the line breaks and the controls of text direction."""

DISPLAY_NAME = f"^[A-Za-z0-9{_NOT_ASCII}][-A-Za-z0-9 ._/:(){_NOT_ASCII}]*$"
"""A name for people that is safe in any message."""

ONE_WORD = "^[!-~]+$"
"""ASCII without a blank."""

WEB_ADDRESS = '^https?://[!"$-~]+$'
"""An HTTP URL without spaces. It has no fragment, since alerts append their own."""

BUCKET_ADDRESS = "^(s3|az|gs)://[a-z0-9][-.a-z0-9]{1,61}[a-z0-9](/[!-~]*)?$"
"""A bucket, as S3 names it, and a prefix."""

AGE_RECIPIENT = "^age1[ac-hj-np-z02-9]{58}$"
"""A public key of `age-keygen`."""

DURATION = "^[+]?[.0-9P][ ,.:0-9A-Za-z]{0,62}$"
"""A loose pattern for durations; `units.parse_duration` does the exact validation."""

DAYS = "^[1-9][0-9]{0,3}d$"
"""The durations that every release accepts for `archive.keep`: 30d."""

BOUND = "^([5-9]|[1-9][0-9]{1,2})s$"
"""The durations that every release accepts for `archive.maxLoss`: 5s to 999s."""

QUEUE_NAME = "^[^:]+$"
"""BullMQ joins the parts of a key with colons and refuses them in a queue's name."""

Bytes = (
    Annotated[str, Meta(pattern=units.QUANTITY, max_length=units.LONGEST)]
    | Annotated[int, Meta(ge=0, le=units.MAX)]
)
"""A quantity for `units.parse_bytes`."""

MOST_CORES = 4096

CPU = r"^([1-9][0-9]{0,6}m|[0-9]{1,4}(\.[0-9]{1,3})?)$"
"""Cores as Kubernetes writes them, to a thousandth: 250m, 0.5, 2."""

Cores = Annotated[str, Meta(pattern=CPU)] | Annotated[float, Meta(ge=0.001, le=MOST_CORES)]
"""A CPU quantity for `millicores`."""

_LABEL = "[A-Za-z0-9]([-_.A-Za-z0-9]{0,61}[A-Za-z0-9])?"

QUALIFIED_NAME = f"^([a-z0-9]([-.a-z0-9]{{0,251}}[a-z0-9])?/)?{_LABEL}$"
"""The key of a label or an annotation: [DOMAIN/]NAME."""

LABEL_VALUE = f"^({_LABEL})?$"

Image = Annotated[str, Meta(pattern=IMAGE_REFERENCE, max_length=512)]
Subdomain = Annotated[str, Meta(pattern=DNS_SUBDOMAIN, max_length=253)]
StorageClass = Annotated[str, Meta(pattern=SUBDOMAIN_OR_EMPTY, max_length=253)]
Key = Annotated[str, Meta(pattern=QUALIFIED_NAME)]
Labels = dict[Key, Annotated[str, Meta(pattern=LABEL_VALUE)]]
