"""The permission matrix again, for token users who have all their permissions from groups."""

import pytest

from tests.node.security import test_matrix as matrix
from tests.node.security.oidc import TokenSite, running_provider

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.sweep(quick=3)]
nobody, test_grpc, test_kafka, test_amqp = matrix.nobody, matrix.test_grpc, matrix.test_kafka, matrix.test_amqp


@pytest.fixture(scope="module")
def site():
    with running_provider() as provider, TokenSite(provider) as started:
        yield started
