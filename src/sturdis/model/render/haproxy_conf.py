"""Renders haproxy.cfg, which routes port 6379 to the master. See docs/decisions/proxy.md."""

from collections.abc import Iterator

from sturdis.model import liveness
from sturdis.model import spec as specs
from sturdis.model.render import metadata
from sturdis.model.render.redis_conf import STURDIS_USER
from sturdis.model.render.sentinel_conf import QUORUM
from sturdis.model.servers import REDIS_PORT, SENTINEL_PORT, TLS_PORT
from sturdis.model.spec import Spec

HEALTH_PORT = 8404
READY_PATH = "/ready"
ALIVE_PATH = "/alive"

CHECK_INTERVAL_MS = 1000
"""Health check interval and connect timeout, in milliseconds."""

REPLY_TIMEOUT_MS = 1500
"""Health check reply timeout in milliseconds."""

HANDOVER_DELAY_MS = 2 * CHECK_INTERVAL_MS + 500
"""How long a new master must pass health checks before receiving clients, unless all other servers
already replicate from it. This gives every proxy time to drop the old master: one check interval to
see the Sentinel votes and one to act on them."""

SHORT_CONNECT_TIMEOUT_MS = 250
"""Connect timeout for health checks that keep running while a pod is down."""

WARMUP_SECONDS = 4
"""Startup delay before HAProxy accepts clients, since it assumes servers are up until they are
first checked."""

TCP_USER_TIMEOUT_SECONDS = 20
"""TCP user timeout for a standalone server. Connections are closed after this long without an ACK.
"""

CONNECTIONS_PER_ROLE = 2.5
"""Upper bound on health-check connections per ROLE command. `doctor` uses it to tell the proxies'
checks from client churn."""

POD_IP_ENV_VAR = "POD_IP"
"""Environment variable with the address to listen on."""


def address_variable(number: int) -> str:
    """Return the environment variable name for a pod's Service address."""
    return f"ADDRESS_{number}"


def master_timeout(longest_script: int) -> int:
    """Return the timeout in milliseconds for closing connections to an unresponsive master.

    This is shorter than the Sentinel timeout, so a frozen master cannot acknowledge writes if it
    resumes after a failover.
    """
    return REPLY_TIMEOUT_MS + 1000 * longest_script


def haproxy_conf(spec: Spec) -> str:
    """Render haproxy.cfg, which reads addresses and the password from the environment."""
    if not metadata.is_replicated(spec):
        return "\n".join((_PREAMBLE, *_render_standalone_sections(spec)))
    sections = (
        _PREAMBLE,
        *_render_frontends(spec),
        _render_master_backend(spec),
        *(_render_votes_backend(spec, number) for number in metadata.pod_numbers(spec)),
        *(_render_settled_backend(spec, number) for number in metadata.pod_numbers(spec)),
        _render_sentinel_backend(spec),
        _render_listening_backend(spec),
        _render_auth_failure_backend(spec),
    )
    return "\n".join(sections)


_PREAMBLE = f"""\
# Written by sturdis from the spec; edit the spec, not this file.
global
  nbthread 1
  # Nearly as many as a server accepts by default, or as the limit of open files allows.
  maxconn 9900
  no strict-limits
  # A process that is stopping no longer checks who is master.
  hard-stop-after 1s
  set-var proc.started date

defaults
  mode tcp
  timeout connect 2s
  timeout check {REPLY_TIMEOUT_MS}
  # Idle connections are normal with BullMQ; keepalives find those whose client is gone.
  timeout client 24d
  timeout server 24d
  timeout client-fin 10s
  timeout server-fin 10s
  option clitcpka
  clitcpka-idle 60s
  default-server inter {CHECK_INTERVAL_MS} fall 1 rise 1
"""

_WARMUP_ACL = f"acl warming_up date,sub(proc.started) 0:{WARMUP_SECONDS - 1}"


def _render_standalone_sections(spec: Spec) -> Iterator[str]:
    """Yield the sections for a standalone server.

    No health checks are needed because the kernel detects a lost node.
    """
    listeners = {"clients": REDIS_PORT}
    if spec.access.tls_secret:
        listeners["clients-tls"] = TLS_PORT
    for name, port in listeners.items():
        yield f"""\
listen {name}
  {_render_bind(port)}
  # A lost node closes no connection. A busy server's kernel still acknowledges keepalives.
  option srvtcpka
  srvtcpka-idle 5s
  srvtcpka-intvl 5s
  # New clients are held until the server is back, so that their backoff does not grow.
  retries 60
  option abortonclose
  server {metadata.pod_name(spec)} {_pod_address(0, port)} tcp-ut {TCP_USER_TIMEOUT_SECONDS}s
"""
    yield f"""\
frontend health
  mode http
  {_render_bind(HEALTH_PORT)}
  timeout client 10s
  http-request return status 200
"""


def _render_frontends(spec: Spec) -> Iterator[str]:
    pods = (metadata.pod_name(spec, number) for number in metadata.pod_numbers(spec))
    absent = "".join(
        f"  http-request return status 404 if {{ path_beg /pod/{pod} }} "
        f"!{{ srv_is_up(listening/{pod}) }}\n"
        for pod in pods
    )
    yield f"""\
frontend clients
  {_render_bind(REDIS_PORT)}
{_ADMISSION_RULES}
  default_backend master
"""
    if spec.access.tls_secret:
        tracked = (
            f"  server {metadata.pod_name(spec, number)} {_pod_address(number, TLS_PORT)} "
            f"track master/{metadata.pod_name(spec, number)} on-marked-down shutdown-sessions\n"
            for number in metadata.pod_numbers(spec)
        )
        yield f"""\
# TLS ends at the server.
listen clients-tls
  {_render_bind(TLS_PORT)}
{_ADMISSION_RULES}
{"".join(tracked)}"""
    yield f"""\
frontend sentinel-clients
  {_render_bind(SENTINEL_PORT)}
  default_backend sentinels

# Ready without a master too: sentinels must be reachable during a failover.
# Not alive if it has no master and its password is refused: a restart reads the Secret again.
frontend health
  mode http
  {_render_bind(HEALTH_PORT)}
  timeout client 10s
{absent}  http-request return status 200 if {{ path_beg /pod/ }}
  {_WARMUP_ACL}
  http-request return status 200 if warming_up {{ path {ALIVE_PATH} }}
  http-request return status 503 if warming_up
  acl locked_out nbsrv(refusing) gt 0
  http-request return status 503 if {{ path {ALIVE_PATH} }} locked_out {{ nbsrv(master) eq 0 }}
  http-request return status 200
"""


_ADMISSION_RULES = f"""\
  # Without exactly one master a connection is held briefly, which slows the client's backoff.
  # Not `!warming_up`: HAProxy would wait out the delay to see whether that becomes true.
  acl warm date,sub(proc.started) ge {WARMUP_SECONDS}
  acl warm date,sub(proc.started) lt 0
  tcp-request inspect-delay 2s
  tcp-request content accept if warm {{ nbsrv(master) eq 1 }}
  tcp-request content reject if WAIT_END"""


def _render_bind(port: int) -> str:
    return f'bind "${{{POD_IP_ENV_VAR}}}:{port}"'


def _pod_address(number: int, port: int) -> str:
    return f'"${{{address_variable(number)}}}:{port}"'


def _render_server_lines(spec: Spec, port: int, options: str = "", suffix: str = "") -> str:
    return "".join(
        f"  server {metadata.pod_name(spec, number)}{suffix} "
        f"{_pod_address(number, port)} check{options}\n"
        for number in metadata.pod_numbers(spec)
    )


_PASSWORD_EXPRESSION = f"env({STURDIS_USER.variable})"

# Sent as a RESP array so that the password can contain any character.
_AUTH_CHECK = (
    rf"tcp-check send-lf *3\r\n$4\r\nAUTH\r\n${len(STURDIS_USER.name)}\r\n{STURDIS_USER.name}\r\n"
    rf"$%[{_PASSWORD_EXPRESSION},length]\r\n%[{_PASSWORD_EXPRESSION}]\r\n"
)

_CONNECT_CHECK = rf"""  option tcp-check
  tcp-check connect addr "${{{POD_IP_ENV_VAR}}}" port {HEALTH_PORT}
  tcp-check send-lf GET\ /pod/%[srv_name]\ HTTP/1.0\r\n\r\n
  tcp-check expect min-recv 12 rstring ^HTTP/1..\ 200
  tcp-check connect default"""

_LOGIN_CHECK = f"""\
{_CONNECT_CHECK}
  {_AUTH_CHECK}
  tcp-check expect min-recv 1 string +OK"""


_IS_NAMED = f"srv_name,nbsrv,div({QUORUM}),bool"
_IS_SETTLED = "srv_name,concat(-settled),nbsrv"


def _render_rejection(text: str, *, unless: str) -> str:
    """Return a rule that fails if the reply has `text`. Checks have no `if`, so the text varies."""
    return f"tcp-check expect min-recv 1 ! string-lf %[{unless},iif(no-such-reply,{text})]"


def _render_role_check(spec: Spec, request: str, pattern: str) -> str:
    """Return a check for a master whose reply to `ECHO request` matches `pattern`."""
    is_master = rf"^[+]OK\r\n[*]3\r\n.6\r\nmaster\r\n[^@]*({pattern})"
    return rf"""  timeout check {master_timeout(specs.max_script_seconds(spec))}
{_CONNECT_CHECK}
  # One request, because a server at maxclients replies only once. The sentinels then decide alone.
  {_AUTH_CHECK}ROLE\r\nECHO\ named=%[{_IS_NAMED}];{request}\r\n
  tcp-check expect min-recv 1 rstring "{is_master}|^{liveness.MAX_CLIENTS_REPLY_PREFIX}"
  {_render_rejection("-ERR", unless=_IS_NAMED)}
  # A server that was frozen echoes votes that it may have lost since.
  {_render_rejection("named=1", unless=_IS_NAMED)}"""


def _build_vote_check(spec: Spec) -> tuple[str, str]:
    """Return the vote count payload for the ECHO check and the regex a master must match."""
    first, *others = (metadata.pod_name(spec, number) for number in metadata.pod_numbers(spec))
    rivals = "".join(f",%[nbsrv({other})]" for other in others)
    no_rival = f",[0-{QUORUM - 1}]" * len(others)
    return (
        f"votes=%[srv_name,nbsrv];%[srv_name]=%[nbsrv(single)]{rivals}",
        f"votes=[{QUORUM}-9]|;{first}=1{no_rival}",
    )


def _render_settled_backend(spec: Spec, number: int) -> str:
    pod = metadata.pod_name(spec, number)
    (counts, elected) = _build_vote_check(spec)
    return rf"""# Up: {pod} has been master for so long that other proxies have left the former one.
backend {pod}-settled
{_render_role_check(spec, counts, elected)}
  server {pod} {_pod_address(number, REDIS_PORT)} check rise 2 fastinter {HANDOVER_DELAY_MS}
"""


def _render_master_backend(spec: Spec) -> str:
    first = metadata.pod_name(spec)
    (counts, elected) = _build_vote_check(spec)
    numbers = metadata.pod_numbers(spec)
    member = "|".join(f"${{{address_variable(number)}}}" for number in numbers)
    follower = f"ip=({member}),port=[0-9]+,state=online,offset=[0-9]+,lag=[01][^0-9][^@]*"
    followed = f"({follower}){{{len(numbers) - 1}}}"
    request = rf"settled=%[{_IS_SETTLED}];{counts}\r\nINFO\ replication"
    options = f" downinter {CHECK_INTERVAL_MS // 2} on-marked-down shutdown-sessions"
    return rf"""# Up: a server that says that it is master, has settled, and that most sentinels
# name; or a single server that they have not replaced; or a master that all other servers follow,
# as after a hand-over. A check can only judge a reply, so the server echoes the counts; the backend
# with a server's name counts its votes.
backend master
{_render_role_check(spec, request, f"settled=1[^@]*({elected})|{followed}")}
  {_render_rejection("-ERR", unless=_IS_SETTLED)}
{_render_server_lines(spec, REDIS_PORT, options)}
# Up: the first pod runs a single server, as it does while the topology is being changed.
backend single
{_LOGIN_CHECK}
  tcp-check send CONFIG\ GET\ replica-announce-ip\r\n
  tcp-check expect min-recv 1 string \r\n$0\r\n
  server {first} {_pod_address(0, REDIS_PORT)} check
"""


def _render_votes_backend(spec: Spec, number: int) -> str:
    pod = metadata.pod_name(spec, number)
    return rf"""# Up: the sentinels that name {pod} as master.
backend {pod}
{_LOGIN_CHECK}
  tcp-check send SENTINEL\ GET-MASTER-ADDR-BY-NAME\ {metadata.master_name(spec)}\r\n
  tcp-check expect min-recv 1 string "\r\n${{{address_variable(number)}}}\r\n"
{_render_server_lines(spec, SENTINEL_PORT)}"""


_RELAXED_CHECK = f" fall 3 downinter {2 * CHECK_INTERVAL_MS}"


def _render_sentinel_backend(spec: Spec) -> str:
    return rf"""# Up: the sentinels that answer, if only with NOAUTH.
backend sentinels
  timeout connect {SHORT_CONNECT_TIMEOUT_MS}
  option redispatch
  option tcp-check
  tcp-check send PING\r\n
  tcp-check expect rstring ^[-+]
{_render_server_lines(spec, SENTINEL_PORT, f"{_RELAXED_CHECK} on-marked-down shutdown-sessions")}"""


def _render_listening_backend(spec: Spec) -> str:
    return f"""\
# Up: the servers that accept connections. A connection to a Service without a pod keeps HAProxy
# busy until it times out, so the other checks ask the frontend `health` for this result first.
backend listening
  timeout connect {SHORT_CONNECT_TIMEOUT_MS}
{_render_server_lines(spec, REDIS_PORT, _RELAXED_CHECK)}"""


def _render_auth_failure_backend(spec: Spec) -> str:
    slow_check = f" inter {2 * CHECK_INTERVAL_MS}"
    servers = _render_server_lines(spec, REDIS_PORT, slow_check)
    sentinels = _render_server_lines(spec, SENTINEL_PORT, slow_check, "-sentinel")
    return f"""\
# Up: the servers and sentinels that refuse the proxy's password.
backend refusing
{_CONNECT_CHECK}
  {_AUTH_CHECK}
  tcp-check expect min-recv 1 string -WRONGPASS
{servers}{sentinels}"""
