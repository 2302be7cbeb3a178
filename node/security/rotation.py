"""A user's previous password. It is either still valid for a while, or refused without counting as a guess."""

from quorumlog.node.security.state import SecurityState
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import PreviousPassword


def previous_password(state: SecurityState, user: pb.User, keep_ms: int, now_ms: int) -> PreviousPassword | None:
    """What to remember when an existing user gets these credentials. None if that stays as it is."""
    valid_until_ms = now_ms + keep_ms if keep_ms else 0
    if (before := state.users[user.name]) != user:
        credentials = [one for one in before.credentials if one not in user.credentials]
        if before.credentials and not credentials:  # a second mechanism for the same password
            return None
        login = state.logins[user.name]
    elif (kept := state.kept_password(user.name, now_ms)) is not None:
        # The same password again, as in a retry. That changes the time, but never revives a password.
        credentials = list(kept.credentials)
        login = kept.login
    else:
        return None
    return PreviousPassword(user=user.name, credentials=credentials, login=login, valid_until_ms=valid_until_ms)


def salts_of(state: SecurityState, name: str) -> pb.SecuritySettings:
    """The user without its keys. A SCRAM login is offered one salt, so both passwords must be hashed with it."""
    settings = pb.SecuritySettings(users=[state.users[name]] if name in state.users else [])
    for user in settings.users:
        for credential in user.credentials:
            credential.stored_key = b""
            credential.server_key = b""
    return settings
