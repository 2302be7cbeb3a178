"""Quotas and limits in the blocking client."""

from quorumlog.aio.managing.quotas import Limits as AsyncLimits
from quorumlog.aio.managing.quotas import Quotas as AsyncQuotas
from quorumlog.sync.blocking import AdminApi, blocking


class Quotas(AdminApi):
    """How fast each user may produce, fetch and send requests; `client.quotas`."""

    _attribute = "quotas"

    list = blocking(AsyncQuotas.list)
    set = blocking(AsyncQuotas.set)
    delete = blocking(AsyncQuotas.delete)


class Limits(AdminApi):
    """How many topics, partitions, groups and so on the cluster or a team may have; `client.limits`."""

    _attribute = "limits"

    list = blocking(AsyncLimits.list)
    set = blocking(AsyncLimits.set)
    teams = blocking(AsyncLimits.teams)
    delete = blocking(AsyncLimits.delete)
