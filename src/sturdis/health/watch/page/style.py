"""The dashboard's stylesheet, script and matching Content Security Policies."""

import base64
import hashlib
from importlib import resources

from sturdis.text import pages


def _read_resource(name: str) -> str:
    return resources.files(__package__).joinpath(name).read_text(encoding="utf-8")


def _hash_source(code: str) -> str:
    digest = hashlib.sha256(code.encode()).digest()
    return f"'sha256-{base64.b64encode(digest).decode()}'"


STYLE = pages.STYLE + _read_resource("dashboard.css")

# CDATA keeps the page valid XML.
SCRIPT = f"//<![CDATA[\n{_read_resource('live.js')}//]]>"

STATIC_PAGE_CSP = (
    f"default-src 'none'; style-src {_hash_source(STYLE)}; base-uri 'none'; form-action 'self'"
)
"""The Content-Security-Policy of the static file, which has no script."""

LIVE_PAGE_CSP = f"{STATIC_PAGE_CSP}; script-src {_hash_source(SCRIPT)}; connect-src 'self'"
