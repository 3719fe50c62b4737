"""The section `archive` of a spec."""

from typing import Annotated

from msgspec import Meta

from sturdis.model.spec.forms import (
    AGE_RECIPIENT,
    BUCKET_ADDRESS,
    DNS_LABEL,
    DURATION,
    WEB_ADDRESS,
    Section,
    Subdomain,
)


class Archive(Section, frozen=True):
    """Continuous backup to a bucket."""

    store: Annotated[
        Annotated[str, Meta(pattern=BUCKET_ADDRESS, max_length=1024)] | None,
        Meta(
            description="Where a pod of its own archives all that the server writes: "
            "s3://BUCKET/PREFIX, or the same with az or gs, which no other deployment uses. It "
            "needs `tools.image`. Default none (docs/decisions/archive.md)."
        ),
    ] = None
    secret: Annotated[
        Subdomain | None,
        Meta(
            description="Name of a Secret whose keys are AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, "
            "AWS_REGION, and AWS_ENDPOINT_URL for servers other than Amazon's; or "
            "AZURE_STORAGE_CONNECTION_STRING; or GOOGLE_SERVICE_ACCOUNT_KEY. Default none."
        ),
    ] = None
    prove: Annotated[
        bool,
        Meta(
            description="Whether a server without a volume restores the archive every night and is "
            "compared with the live one, which takes as much memory. Its snapshot is stored, for "
            "faster restores. Default true."
        ),
    ] = True
    keep: Annotated[
        Annotated[str, Meta(pattern=DURATION)] | None,
        Meta(
            description="How far back a restore can go, a day or more. Default 30d. Older objects "
            "are removed after each successful proof, so never with `prove: false`. null: nothing "
            "is removed."
        ),
    ] = "30d"
    max_loss: Annotated[
        Annotated[str, Meta(pattern=DURATION)] | None,
        Meta(
            description="How far the archive may be behind, 5s or more, before the server refuses "
            "writes; also for `up --archive`. It also refuses them while no archiver runs, and "
            "until the archiver has stored a snapshot. It does not work with Sentinel. "
            "Default none (docs/decisions/archive.md)."
        ),
    ] = None
    service_account: Annotated[
        Subdomain | None,
        Meta(
            description="Name of an existing ServiceAccount whose role may use the bucket (IRSA, "
            "EKS Pod Identity, or other web identity), instead of keys in `secret`. Default none."
        ),
    ] = None
    region: Annotated[
        Annotated[str, Meta(pattern=DNS_LABEL, max_length=63)] | None,
        Meta(description="Region of the bucket; it overrides AWS_REGION. Default none."),
    ] = None
    endpoint: Annotated[
        Annotated[str, Meta(pattern=WEB_ADDRESS, max_length=1024)] | None,
        Meta(
            description="URL of a server other than Amazon's; it overrides AWS_ENDPOINT_URL. "
            "Default none."
        ),
    ] = None
    ca_secret: Annotated[
        Subdomain | None,
        Meta(
            description="Name of a Secret whose key ca.crt is the private certificate authority of "
            "that server, in PEM. Default none."
        ),
    ] = None
    key_secret: Annotated[
        Subdomain | None,
        Meta(
            description="Name of a Secret whose key `key` is a file of age-keygen. The archive is "
            "encrypted with it, and is lost if the key is lost. Default none (docs/encryption.md)."
        ),
    ] = None
    recipients: Annotated[
        tuple[Annotated[str, Meta(pattern=AGE_RECIPIENT)], ...],
        Meta(
            description="More public keys that the archive is encrypted for, such as that of a key "
            "in a safe. It needs `keySecret`. Default none."
        ),
    ] = ()
