"""The `archive` section of the config file."""

from typing import Annotated

from msgspec import Meta

from sturdis.model.spec.value_types import (
    AGE_RECIPIENT_PATTERN,
    BUCKET_URL_PATTERN,
    DNS_LABEL_PATTERN,
    DURATION_PATTERN,
    HTTP_URL_PATTERN,
    Section,
    Subdomain,
)


class Archive(Section, frozen=True):
    """Continuous backup to a bucket."""

    store: Annotated[
        Annotated[str, Meta(pattern=BUCKET_URL_PATTERN, max_length=1024)] | None,
        Meta(
            description="Backup location: s3://BUCKET/PREFIX, or the same with az or gs. Default "
            "none. A separate pod continuously backs up every write there. Do not share the "
            "location with another deployment. Requires `tools.image` (docs/decisions/archive.md)."
        ),
    ] = None
    secret: Annotated[
        Subdomain | None,
        Meta(
            description="Name of a Secret with the bucket's credentials. Default none. For S3, its "
            "keys are AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION, and AWS_ENDPOINT_URL "
            "for providers other than Amazon. For Azure, use AZURE_STORAGE_CONNECTION_STRING. For "
            "Google Cloud, use GOOGLE_SERVICE_ACCOUNT_KEY."
        ),
    ] = None
    prove: Annotated[
        bool,
        Meta(
            description="Whether to run a restore test every night. Default true. The backup is "
            "restored into a temporary server, which needs as much memory as the live one, and the "
            "two are compared. Its snapshot is saved to speed up restores."
        ),
    ] = True
    keep: Annotated[
        Annotated[str, Meta(pattern=DURATION_PATTERN)] | None,
        Meta(
            description="How long to keep backups, at least one day. Default 30d. Older data is "
            "deleted after each successful restore test, so nothing is deleted with "
            "`prove: false`. With null, nothing is deleted either."
        ),
    ] = "30d"
    max_loss: Annotated[
        Annotated[str, Meta(pattern=DURATION_PATTERN)] | None,
        Meta(
            description="How far the backup can fall behind before the server rejects writes, at "
            "least 5s. Default none. The server also rejects writes while the backup process is "
            "not running, and until the first snapshot is stored. Also applies to `up --archive`. "
            "Not supported with Sentinel (docs/decisions/archive.md)."
        ),
    ] = None
    service_account: Annotated[
        Subdomain | None,
        Meta(
            description="Name of an existing ServiceAccount whose role can access the bucket "
            "(IRSA, EKS Pod Identity or another web identity), instead of keys in `secret`. "
            "Default none."
        ),
    ] = None
    region: Annotated[
        Annotated[str, Meta(pattern=DNS_LABEL_PATTERN, max_length=63)] | None,
        Meta(description="Region of the bucket, which overrides AWS_REGION. Default none."),
    ] = None
    endpoint: Annotated[
        Annotated[str, Meta(pattern=HTTP_URL_PATTERN, max_length=1024)] | None,
        Meta(
            description="URL of an S3-compatible server, which overrides AWS_ENDPOINT_URL. Default "
            "none."
        ),
    ] = None
    ca_secret: Annotated[
        Subdomain | None,
        Meta(
            description="Name of a Secret whose key ca.crt contains the private CA certificate for "
            "that server, in PEM format. Default none."
        ),
    ] = None
    key_secret: Annotated[
        Subdomain | None,
        Meta(
            description="Name of a Secret whose key `key` contains a key file from age-keygen, to "
            "encrypt the backup. Default none. If you lose the key, you lose the backup "
            "(docs/encryption.md)."
        ),
    ] = None
    recipients: Annotated[
        tuple[Annotated[str, Meta(pattern=AGE_RECIPIENT_PATTERN)], ...],
        Meta(
            description="Additional public keys to encrypt the backup for, such as an offline "
            "recovery key. Default none. Requires `keySecret`."
        ),
    ] = ()
