"""The connection that BullMQ's producers and workers need, ready to paste.

Its settings keep jobs going while the server restarts or moves: docs/workers.md#the-connection.
"""

import json
from collections.abc import Callable

from msgspec import Struct

from sturdis.address import (
    APPLICATION_PASSWORD_VARIABLE,
    MASTER_NAME_VARIABLE,
    SENTINELS_VARIABLE,
    URL_VARIABLE,
    Address,
    Sentinels,
)
from sturdis.commands import shell_command

RETRY_SECONDS = 0.5
"""Longest pause between two attempts to reconnect. BullMQ's own grows to 20 s."""

CONNECT_SECONDS = 2
"""Longest wait for a connection: a pod that has moved does not refuse at its old address."""

SILENT_SECONDS = 15
"""Longest wait for a reply: docs/decisions/clients.md#silent-connections."""

COMPLETED_KEPT = 1_000
"""Completed jobs that a queue keeps."""

FAILED_KEPT_DAYS = 30
"""Failed jobs are work that someone may still want: they are kept by their age."""


class Login(Struct, frozen=True):
    """The server that an application connects to. It never contains the password."""

    address: Address
    needs_password: bool = False
    secret: str = ""
    """The Secret with the password, for a server in a cluster."""
    secret_key: str = ""
    sentinels: Sentinels | None = None
    """Who names the server; `address` is then the one that they name now."""


TYPESCRIPT = """\
import {{ Queue, Worker }} from 'bullmq'; // {releases}

const connection = {{
{place}
  maxRetriesPerRequest: null, // workers wait for Redis instead of giving up
  retryStrategy: (times: number) => Math.min(times * 50, {retry}), // BullMQ's waits up to 20 s
  connectTimeout: {connect}, // a server that has moved may never answer at its old address
  socketTimeout: {silent}, // a lost node closes no connection; idle workers block for 10 s
  // {left}
  reconnectOnError: (error: Error) => ({is_left} ? 2 : false),
}};

const queue = new Queue('myqueue', {{ connection }});
const worker = new Worker('myqueue', async (job) => job.data, {{
  connection,
  removeOnComplete: {{ count: {completed} }}, // otherwise all are kept, until memory is full
  removeOnFail: {{ age: {failed} * 24 * 3600 }}, // in seconds; both remove older jobs, too
}});
worker.on('error', console.error);
"""

DIRECTLY = {
    "releases": "not 6.0.7 to 6.3.2: workers hang after an outage",
    "left": "if the server has become read-only: reconnect, and send the command again",
    "is_left": "error.message.includes('READONLY')",
}
"""Parts of `TYPESCRIPT` for one server."""

BY_SENTINELS = {
    "releases": "5.81.3 or newer, not 6.0.7 to 6.3.2: workers hang",
    "left": "no longer master, or no replica follows it yet: reconnect, and send it again",
    "is_left": "/READONLY|NOREPLICAS/.test(error.message)",
}
"""The same for a server that sentinels name: docs/workers.md#sentinel."""

PYTHON = """\
from bullmq import Queue, Worker
from redis.asyncio import Redis
from redis.asyncio.retry import Retry
{imports}from redis.backoff import ExponentialBackoff
from redis.exceptions import {errors}

{definitions}
def connection() -> Redis:
    # waits for Redis instead of giving up, and {comment}
{client}
{place}
        decode_responses=True,
        socket_connect_timeout={connect},
        socket_timeout={silent},  # an idle worker blocks for up to 10 s
        socket_keepalive=True,
        retry=Retry(ExponentialBackoff(cap={retry}, base=0.05), retries=-1),
        retry_on_error=[{errors}],
    )


async def process(job, token):
    return job.data


# inside your event loop; each needs its own connection
queue = Queue("myqueue", {{"connection": connection()}})
worker = Worker("myqueue", process, {{
    "connection": connection(),
    "removeOnComplete": {{"count": {completed}}},  # otherwise all are kept, until memory is full
    "removeOnFail": {{"age": {failed} * 24 * 3600}},  # in seconds; both remove older jobs, too
}})
"""


OF_SENTINELS = """\

class MasterConnection({base}):
    async def send_packed_command(self, *command, **options):
        await self.connect()  # asks the sentinels; redis-py alone repeats it at the old address
        await super().send_packed_command(*command, **options)

"""
"""Python's part for a server that sentinels name: docs/workers.md#sentinel."""


def typescript(login: Login) -> str:
    """Return the connection for BullMQ 5 and 6 with ioredis, in TypeScript."""
    password = f"process.env.{APPLICATION_PASSWORD_VARIABLE}"
    place = _place(login, quoted=_single, password=password, tls="{}")
    if login.sentinels:
        place = _by_sentinels(login.sentinels, login) | place
    return TYPESCRIPT.format(
        **BY_SENTINELS if login.sentinels else DIRECTLY,
        place="\n".join(f"  {name}: {value}," for name, value in place.items()),
        retry=round(1000 * RETRY_SECONDS),
        connect=1000 * CONNECT_SECONDS,
        silent=1000 * SILENT_SECONDS,
        completed=COMPLETED_KEPT,
        failed=FAILED_KEPT_DAYS,
    )


def _by_sentinels(sentinels: Sentinels, login: Login) -> dict[str, str]:
    """Return the options of ioredis that name the sentinels, as code."""
    places = (f"{{ host: {_single(at.host)}, port: {at.port} }}" for at in sentinels.addresses)
    listed = "".join(f"    {place},\n" for place in places)
    password = f"process.env.{APPLICATION_PASSWORD_VARIABLE}"
    longest = round(1000 * RETRY_SECONDS)
    return {
        "sentinels": f"[\n{listed}  ]",
        "name": _single(sentinels.master_name),
        **({"sentinelPassword": password} if login.needs_password else {}),
        "sentinelRetryStrategy": f"(times: number) => Math.min(times * 50, {longest})",
    }


def javascript(login: Login) -> str:
    """Return the same as `typescript`, without types."""
    return typescript(login).replace("(times: number)", "(times)").replace(": Error)", ")")


ERRORS = ("BusyLoadingError", "ConnectionError", "TimeoutError")
"""After which redis-py repeats a command. With ReadOnlyError it does so at the same address, which
is wrong after a failover by sentinels: docs/workers.md#sentinel."""

OF_PYTHON = {"path": "unix_socket_path", "tls": "ssl"}
"""Options that redis-py calls by another name than ioredis."""


def python(login: Login) -> str:
    """Return the connection for the Python BullMQ 3."""
    password = f'os.environ["{APPLICATION_PASSWORD_VARIABLE}"]'
    place = _place(login, quoted=_double, password=password, tls="True")
    sentinels = _sentinels_in_python(login.sentinels, login) if login.sentinels else ""
    base = f"SentinelManaged{'SSL' if login.address.tls else ''}Connection"
    code = PYTHON.format(
        imports=f"from redis.asyncio.sentinel import Sentinel, {base}\n" if sentinels else "",
        definitions=OF_SENTINELS.format(base=base) if sentinels else "",
        client=sentinels or "    return Redis(",
        comment="asks the sentinels for the next master"
        if sentinels
        else "reconnects if the server has become read-only",
        errors=", ".join(ERRORS if sentinels else sorted((*ERRORS, "ReadOnlyError"))),
        place="\n".join(
            f"        {OF_PYTHON.get(name, name)}={value}," for name, value in place.items()
        ),
        retry=RETRY_SECONDS,
        connect=CONNECT_SECONDS,
        silent=SILENT_SECONDS,
        completed=COMPLETED_KEPT,
        failed=FAILED_KEPT_DAYS,
    )
    return f"import os\n\n{code}" if login.needs_password else code


def _sentinels_in_python(sentinels: Sentinels, login: Login) -> str:
    """Return how the client is made, up to its own options."""
    listed = "".join(f"        ({_double(at.host)}, {at.port}),\n" for at in sentinels.addresses)
    password = f'"password": os.environ["{APPLICATION_PASSWORD_VARIABLE}"], '
    options = f'{password if login.needs_password else ""}"socket_timeout": {CONNECT_SECONDS}'
    return f"""\
    sentinels = [
{listed}    ]
    settings = {{{options}}}
    return Sentinel(sentinels, sentinel_kwargs=settings).master_for(
        {_double(sentinels.master_name)},
        connection_class=MasterConnection,"""


def _place(
    login: Login, *, quoted: Callable[[str], str], password: str, tls: str
) -> dict[str, str]:
    """Return the options of ioredis that name the server, as code."""
    at = login.address
    place = {"host": quoted(at.host), "port": f"{at.port}"}
    if at.path or login.sentinels:
        place = {"path": quoted(at.path)} if at.path else {}
    more = {
        "db": f"{at.db}" if at.db else "",
        "username": quoted(at.username) if at.username else "",
        "password": password if login.needs_password else "",
        "tls": tls if at.tls else "",
    }
    return place | {name: value for name, value in more.items() if value}


def variables(login: Login) -> str:
    """Return the address as variables: for a shell, or for the containers of workers."""
    if not login.secret:
        lines = [f"{URL_VARIABLE}={shell_command(str(login.address))}"]
        if login.sentinels:
            name = shell_command(login.sentinels.master_name)
            lines = [f"{SENTINELS_VARIABLE}={login.sentinels}", f"{MASTER_NAME_VARIABLE}={name}"]
        if login.needs_password:
            lines.append(
                f'{APPLICATION_PASSWORD_VARIABLE}="$(cat FILE)"    # FILE has the password'
            )
        return "\n".join(lines) + "\n"
    place = {URL_VARIABLE: str(login.address)}
    if login.sentinels:
        place = {SENTINELS_VARIABLE: str(login.sentinels)}
        place[MASTER_NAME_VARIABLE] = login.sentinels.master_name
    entries = "".join(
        f"  - name: {name}\n    value: {_double(text)}\n" for name, text in place.items()
    )
    return f"""\
env:
{entries}  - name: {APPLICATION_PASSWORD_VARIABLE}
    valueFrom:
      secretKeyRef: {{name: {login.secret}, key: {login.secret_key}}}
"""


def _double(text: str) -> str:
    """Return a text as a literal of Python."""
    return json.dumps(text, ensure_ascii=False)


def _single(text: str) -> str:
    """Return a text as a literal of TypeScript."""
    return "'" + _double(text)[1:-1].replace("'", "\\'") + "'"
