"""Users and ACLs in the blocking client."""

from quorumlog.aio.managing.security import Acls as AsyncAcls
from quorumlog.aio.managing.security import Users as AsyncUsers
from quorumlog.sync.blocking import AdminApi, blocking


class Users(AdminApi):
    """The users of all protocols; `client.users`. New passwords are hashed here, and never sent."""

    _attribute = "users"

    list = blocking(AsyncUsers.list)
    create = blocking(AsyncUsers.create)
    set_password = blocking(AsyncUsers.set_password)
    delete = blocking(AsyncUsers.delete)


class Acls(AdminApi):
    """Permissions; `client.acls`. They apply once they are enabled."""

    _attribute = "acls"

    list = blocking(AsyncAcls.list)
    add = blocking(AsyncAcls.add)
    remove = blocking(AsyncAcls.remove)
    enable = blocking(AsyncAcls.enable)
    disable = blocking(AsyncAcls.disable)
    enabled = blocking(AsyncAcls.enabled)
    whoami = blocking(AsyncAcls.whoami)
    _who_am_i = blocking(AsyncAcls._who_am_i)
    export_state = blocking(AsyncAcls.export_state)
    import_state = blocking(AsyncAcls.import_state)
