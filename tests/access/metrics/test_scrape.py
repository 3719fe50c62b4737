"""Scraping another program's metrics endpoint."""

from contextlib import closing

import pytest

from sturdis.access.metrics import http
from sturdis.access.metrics.endpoint import MetricsEndpoint
from sturdis.model.address import Address


@pytest.mark.parametrize("path", ["/metrics", "/missing", "/not valid"])
def test_scrape_result_omits_the_query_string(tmp_path, path):
    with closing(MetricsEndpoint("127.0.0.1", 0)) as endpoint:
        endpoint.serve(Address("", path=str(tmp_path / "stopped")))
        url = f"http://127.0.0.1:{endpoint.port}{path}"
        result = http.fetch(f"{url}?token=s3cr3t")
    assert result.url == f"{url}?…"
    assert "s3cr3t" not in repr(result)
