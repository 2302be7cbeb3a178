"""What is checked before obstore is used. Nothing here makes a request."""

import pytest

from quorumlog.s3.errors import StoreError
from quorumlog.s3.settings import check_environment, parse_url, without_secrets

KEYS = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "hush"}


def test_urls():
    assert parse_url("s3://b") == parse_url("S3://b/") == ("b", "")
    assert parse_url("s3://b//x/y z/\r") == ("b", "x/y z")
    wrong = "s3:// s3:/b s3:///x gs://b https://b/x s3://k:s@b s3://b:9000/x s3://b/../x s3://b/x?key=s s3://b/\0"
    assert not any(map(parse_url, wrong.split()))


@pytest.mark.parametrize(
    ("variables", "fix"),
    [
        ({"AWS_ACCESS_KEY_ID": ""}, "AWS_ACCESS_KEY_ID"),
        ({"AWS_SECRET_ACCESS_KEY": "hush\n"}, "line break"),
        ({"AWS_ENDPOINT_URL": "127.0.0.1:9000"}, "https://HOST"),
        ({"AWS_ENDPOINT_URL": "https://id:hush@127.0.0.1"}, "without keys"),
        ({"AWS_ENDPOINT_URL": "http://127.0.0.1"}, "AWS_ALLOW_HTTP"),
    ],
)
def test_wrong_variables(variables, fix):
    with pytest.raises(StoreError) as refused:
        check_environment(KEYS | variables)
    text = refused.value.message + refused.value.hint
    assert (fix in text, "hush" in text) == (True, False)


def test_secrets_are_removed():
    assert without_secrets("hush at /x?Token=abc fails", KEYS) == "*** at /x fails"
