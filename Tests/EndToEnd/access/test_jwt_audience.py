"""A JSON Web Token that is meant for another service is refused. See docs/reference/access.md#credentials."""

import json

import pytest

from support.access import JWT_KEY, bearer, encoded, fetch, signed

OURS, WIKI = "https://hypha.example", "https://wiki.example"


@pytest.mark.parametrize(("flags", "accepted", "refused"), [
    ([], [None], [WIKI, OURS, [WIKI], [], "", 7]),
    (["--jwt-audience", OURS], [OURS, [WIKI, OURS]], [None, WIKI, [WIKI], []]),
], ids=["default", "named"])
def test_a_token_for_another_audience_is_refused(secured, tmp_path, flags, accepted, refused):
    (keys := tmp_path / "jwks.json").write_text(json.dumps({"keys": [{"kty": "oct", "k": encoded(JWT_KEY)}]}))
    [node] = secured(flags=["--jwks", str(keys), *flags])
    for audience in accepted:
        assert fetch(node, "GET", "/api/access/me", bearer(signed(aud=audience)))[0] == 200
    for audience in refused:
        status, text = fetch(node, "GET", "/api/access/me", bearer(signed(aud=audience)))
        assert status == 401 and "--jwt-audience" in text, audience
