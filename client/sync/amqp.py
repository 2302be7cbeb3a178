"""The AMQP topology in the blocking client."""

from quorumlog.aio.managing.amqp import Amqp as AsyncAmqp
from quorumlog.sync.blocking import AdminApi, blocking


class Amqp(AdminApi):
    """The AMQP side of the cluster; `client.amqp`."""

    _attribute = "amqp"

    describe = blocking(AsyncAmqp.describe)
    create_vhost = blocking(AsyncAmqp.create_vhost)
    delete_vhost = blocking(AsyncAmqp.delete_vhost)
    declare_exchange = blocking(AsyncAmqp.declare_exchange)
    delete_exchange = blocking(AsyncAmqp.delete_exchange)
    declare_queue = blocking(AsyncAmqp.declare_queue)
    delete_queue = blocking(AsyncAmqp.delete_queue)
    purge_queue = blocking(AsyncAmqp.purge_queue)
    bind = blocking(AsyncAmqp.bind)
    unbind = blocking(AsyncAmqp.unbind)
    set_policy = blocking(AsyncAmqp.set_policy)
    delete_policy = blocking(AsyncAmqp.delete_policy)
    publish = blocking(AsyncAmqp.publish)
