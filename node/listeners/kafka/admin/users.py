"""DescribeUserScramCredentials and AlterUserScramCredentials."""

from typing import Final

from quorumlog.node.api.security import SecurityApi
from quorumlog.node.listeners.kafka.admin.batch import ItemFailed, ask, result_of, run_batch
from quorumlog.node.listeners.kafka.call import Api, Call
from quorumlog.node.listeners.kafka.codec import Message
from quorumlog.node.listeners.kafka.errors import Code, text_of
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ChangeScram
from quorumlog.proto.scram import HASHES, from_salted_password

_MECHANISMS: Final = dict(enumerate(HASHES, 1))
_CODES: Final = {name: code for code, name in _MECHANISMS.items()}


def _describe(call: Call) -> None:
    def answer(response: pb.DescribeSecurityResponse) -> None:
        users = {user.name: user for user in response.state.users}
        names = [one["name"] for one in call.request["users"] or ()] or users
        results = [{"user": name, **_credentials(users.get(name))} for name in names]
        call.reply(result_of(response.error) or {"results": results})

    SecurityApi(call.api).describe(call.context, pb.DescribeSecurityRequest(), call.then(answer))


def _credentials(user: pb.User | None) -> Message:
    if user is None:
        return {"error_code": Code.RESOURCE_NOT_FOUND, "error_message": "there is no such user"}
    infos = [
        {"mechanism": _CODES[one.mechanism], "iterations": one.iterations}
        for one in user.credentials
        if one.mechanism in HASHES
    ]
    return {"credential_infos": infos}


def _alter(call: Call) -> None:
    items: dict[str, Message] = {}
    for change in (*call.request["deletions"], *call.request["upsertions"]):
        items.setdefault(change["name"], {"user": change["name"], "changes": []})["changes"].append(change)
    run_batch(call, items.values(), ("user",), _alter_user, lambda results: {"results": results})


async def _alter_user(call: Call, item: Message) -> Message:
    change = ChangeScram(user=item["user"])
    for one in item["changes"]:
        if (mechanism := _MECHANISMS.get(one["mechanism"])) is None:
            raise ItemFailed(Code.UNSUPPORTED_SASL_MECHANISM, f"use {' or '.join(HASHES)}")
        if "salt" in one:
            salted = bytes(one["salted_password"])
            change.set.append(from_salted_password(mechanism, salted, bytes(one["salt"]), max(0, one["iterations"])))
        else:
            change.delete.append(mechanism)
    error = (await ask(call, SecurityApi(call.api).alter_scram, change)).error
    if error.code == pb.UNKNOWN_USER:
        raise ItemFailed(Code.RESOURCE_NOT_FOUND, text_of(error))
    if change.set and error.code == pb.INVALID_REQUEST:
        raise ItemFailed(Code.UNACCEPTABLE_CREDENTIAL, text_of(error))
    return result_of(error)


APIS: Final = (
    Api(
        key=50,
        name="DescribeUserScramCredentials",
        versions=(0, 0),
        flexible_from=0,
        request="""
            users [] null
                name string
        """,
        response="""
            throttle_time_ms int32
            error_code int16
            error_message string null
            results []
                user string
                error_code int16
                error_message string null
                credential_infos []
                    mechanism int8
                    iterations int32
        """,
        handle=_describe,
    ),
    Api(
        key=51,
        name="AlterUserScramCredentials",
        versions=(0, 0),
        flexible_from=0,
        request="""
            deletions []
                name string
                mechanism int8
            upsertions []
                name string
                mechanism int8
                iterations int32
                salt bytes
                salted_password bytes
        """,
        response="""
            throttle_time_ms int32
            results []
                user string
                error_code int16
                error_message string null
        """,
        handle=_alter,
    ),
)
