"""Renders a spec as a Compose file, whose services are derived from the Kubernetes containers.

The file is self-contained: configuration and scripts are inline `configs`, and passwords are
variables. Compose copies such configs into a container, so its root cannot be read-only.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any

import yaml
from msgspec.structs import replace

from sturdis.deploy.gitops import guards, previous_render
from sturdis.deploy.gitops.tree import COMPOSE_FILENAME, YAML_LOADER, RenderPlan
from sturdis.errors import SpecError
from sturdis.model import liveness
from sturdis.model import spec as specs
from sturdis.model.manifests import Manifest
from sturdis.model.render import archive, metadata, pod_scripts, task_pod, watch, workload, yamltext
from sturdis.model.render.pod_scripts import ArchiverEndpoint
from sturdis.model.render.redis_conf import STURDIS_USER
from sturdis.model.servers import REDIS_PORT
from sturdis.model.spec import Spec
from sturdis.text import invocation, units

CHECKSUM_FILENAME = "compose.sha256"

HEADER_TEMPLATE = "Written by {} from the spec; edit the spec, not this file."

ENVIRONMENT_PATTERN = re.compile(r"# Written by sturdis render --as compose --env (\S+) ")

SHADOWED_FILENAMES = ("compose.yml", "docker-compose.yaml", "docker-compose.yml")
"""Files that Compose ignores if the directory also contains compose.yaml."""

LOOPBACK = "127.0.0.1"

PASSWORD_ENV_VARS = {
    metadata.PASSWORD_KEY: "REDIS_PASSWORD",
    metadata.EXPORTER_KEY: "REDIS_EXPORTER_PASSWORD",
    metadata.STURDIS_KEY: "REDIS_STURDIS_PASSWORD",
    metadata.PREVIOUS_PASSWORD_KEY: "REDIS_PREVIOUS_PASSWORD",
}
"""Maps password Secret keys to the equivalent .env variables."""

INSTALLATION_ENV_VAR = "REDIS_INSTALLATION"
"""Environment variable that identifies the host that owns the backup.

It serves the same purpose as a cluster's CA certificate: a copy of the Compose file on a laptop
cannot write to the production backup."""

ARCHIVE_KEY_ENV_VAR = "STURDIS_KEY"
"""The .env variable used instead of the `archive.keySecret` Secret."""

S3_ENV_VARS = (
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_REGION",
    "AWS_DEFAULT_REGION",
    "AWS_ENDPOINT_URL",
)

STORE_ENV_VARS = {
    "s3": S3_ENV_VARS,
    "az": (
        "AZURE_STORAGE_CONNECTION_STRING",
        "AZURE_STORAGE_ACCOUNT",
        "AZURE_STORAGE_KEY",
        "AZURE_STORAGE_SAS_TOKEN",
    ),
    "gs": ("GOOGLE_SERVICE_ACCOUNT_KEY",),
}
"""Environment variables passed to the backup process, by URL scheme."""

ROLE_LABEL = "sturdis/role"
"""Service label used to find the server even after the deployment is renamed."""

ADVICE_REPLACEMENTS = {
    "then sturdis apply": "render again, then docker compose up --detach",
    "in that pod, with the claim at": "in that container, with the volume at",
    "give the Secret $secret a value for it, then delete the pod": (
        "give it a value in .env, then docker compose up --detach"
    ),
}
"""Maps Kubernetes hints in script error messages to their Compose equivalents."""

Service = dict[str, Any]


def build_document(spec: Spec) -> dict[str, Any]:
    """Return the content of the Compose file.

    The project name is omitted, because merging it into an application's Compose file would rename
    that application's volumes.

    Raises:
        SpecError: `spec.invalid` if the config uses a Kubernetes-only setting.
    """
    _require_supported(spec)
    config = None if metadata.is_plain(spec) else workload.build_config_map(spec)
    files = {} if config is None else _build_config_files(spec, config)
    pod = workload.build_stateful_set(spec, config)["spec"]["template"]["spec"]
    server, exporter = pod["containers"]
    services = {
        spec.name: _build_server_service(spec, server, files),
        f"{spec.name}-exporter": _build_exporter_service(spec, exporter, files),
    }
    configs = {_config_name(spec, name): {"content": _escape(text)} for name, text in files.items()}
    volumes: dict[str, Any] = {_data_volume_name(spec): {"name": f"{_container_name(spec)}-data"}}
    volumes |= {name: _build_tmpfs_volume() for name in _server_tmpfs_mounts(spec)}
    if spec.archive.store:
        services[pod_scripts.archive_name(spec)] = _build_archiver_service(spec, spec.archive.store)
        configs |= {name: source for name, _target, source in _iter_archiver_files(spec)}
        if spec.archive.prove:
            services[metadata.restore_test_name(spec)] = _build_restore_test_service(
                spec, server, files
            )
            volumes |= {name: _build_tmpfs_volume() for name in _restore_test_mounts(spec)}
        services |= _build_tool_services(spec, server, services[pod_scripts.archive_name(spec)])
        volumes[_engine_name(spec)] = {}
    if spec.monitoring.watch.secret:
        services[watch.deployment_name(spec)] = _build_watch_service(spec)
        volumes[watch.deployment_name(spec)] = {}
    return {"services": services, "volumes": volumes} | ({"configs": configs} if configs else {})


def render_yaml(spec: Spec, environment: str | None = None) -> str:
    """Render the Compose file as YAML, recording the environment in its header comment."""
    option = f" --env {environment}" if environment else ""
    note = HEADER_TEMPLATE.format(f"sturdis render --as compose{option}")
    return yamltext.dump_document(build_document(spec), note, compact=metadata.is_plain(spec))


def iter_warnings(spec: Spec) -> Iterator[str]:
    """Yield warnings about a missing password, an outdated image or unsupported settings."""
    if spec.access.password_secret is None:
        yield (
            f"{spec.name} has no password, so its port is only published on {LOOPBACK}\n"
            f"to require a password, set access: {{passwordSecret: NAME}} in sturdis.yaml (see "
            "docs/compose.md)"
        )
    yield from guards.check_image_versions(spec)
    ignored_settings = {
        "monitoring.board": spec.monitoring.board.image,
        "access.networkPolicy": spec.access.network_policy,
        "storage.existingClaim": spec.storage.existing_claim,
    }
    for key in filter(ignored_settings.get, ignored_settings):
        yield f"{key} only applies to Kubernetes, and is ignored"


def shadowing_warning(name: str) -> str:
    """Return the warning for an existing Compose file that compose.yaml would shadow."""
    return (
        f"Docker Compose will read {COMPOSE_FILENAME} instead of {name}\n"
        "to use both, render into another directory with -o DIR, "
        f"delete this {COMPOSE_FILENAME}, and add "
        f"include: [DIR/{COMPOSE_FILENAME}] to {name}"
    )


def check_existing_file(
    plan: RenderPlan, spec: Spec, environment: str | None, existing: str
) -> RenderPlan:
    """Add problems and warnings to the plan by comparing the spec with the existing file."""
    try:
        services = yaml.load(existing, Loader=YAML_LOADER)["services"]  # noqa: S506  a safe loader, in C
        roles = {_get_role(service): service for service in services.values()}
        name, image = roles["server"]["container_name"], str(roles["server"]["image"])
    except previous_render.PARSE_ERRORS:
        return plan  # missing, or edited by hand, which the plan already reports
    problems = []
    if environment is None and (recorded := ENVIRONMENT_PATTERN.match(existing)):
        problems.append(
            f"{COMPOSE_FILENAME} was rendered with --env {recorded[1]}, "
            "and would lose that environment's "
            "settings\n"
            f"pass --env {recorded[1]} again"
        )
    if name != _container_name(spec):
        problems.append(
            "the name or namespace has changed, so the server would start on a new, empty "
            "volume\n"
            f"the jobs stay in the volume {name}-data, so {guards.MIGRATE_ADVICE}"
        )
    if "archiver" in roles and not spec.archive.store:
        plan = replace(plan, warnings=(*plan.warnings, guards.ARCHIVER_REMOVED_WARNING))
    plan = replace(plan, problems=tuple(problems))
    return guards.check_image_change(plan, image, specs.engine_image(spec))


def _get_role(service: Service) -> str | None:
    return labels.get(ROLE_LABEL) if isinstance(labels := service.get("labels"), dict) else None


def _require_supported(spec: Spec) -> None:
    reasons = {
        "topology: sentinel": (
            metadata.is_replicated(spec),
            "three servers on the same host would all fail together",
        ),
        "access.tlsSecret": (spec.access.tls_secret, "the certificate is in a Kubernetes Secret"),
    }
    for setting, (is_set, why) in reasons.items():
        if is_set:
            raise SpecError(
                "spec.invalid",
                f"{setting} is not supported with Docker Compose",
                why=why,
                do="remove it from sturdis.yaml, or select an environment that does not set it "
                "with --env NAME",
            )


def _container_name(spec: Spec) -> str:
    """Return the server's container name, which is also the prefix of its volume name.

    Neither name depends on the project directory, so the project can be moved without losing data.
    A second project with the same config fails with a container name conflict instead of running
    two servers on one volume.
    """
    return f"sturdis-{spec.namespace}.{spec.name}"


def _data_volume_name(spec: Spec) -> str:
    return f"{spec.name}-data"


def _build_config_files(spec: Spec, config: Manifest) -> dict[str, str]:
    """Return the ConfigMap's files with addresses and error hints adapted for Compose."""
    files: dict[str, str] = dict(config["data"])
    offline = (
        f"docker compose stop {spec.name}, then docker compose run --rm --entrypoint sh {spec.name}"
    )
    files[workload.START_SCRIPT_FILENAME] = _set_script_variables(
        files[workload.START_SCRIPT_FILENAME],
        offline=offline,
        repair="sturdis repair (docs/compose.md)",
    )
    if spec.archive.store:
        archiver = pod_scripts.archive_name(spec)
        place = ArchiverEndpoint(archiver, workload.ARCHIVE_PORT, workload.RESTORE_PORT)
        files[workload.RESTORE_SCRIPT_FILENAME] = _set_script_variables(
            pod_scripts.render_restore_script(spec, place),
            archive_log=f"docker compose logs {archiver}",
        )
    for name in files.keys() & {workload.START_SCRIPT_FILENAME, workload.RESTORE_SCRIPT_FILENAME}:
        for kubernetes_advice, advice in ADVICE_REPLACEMENTS.items():
            files[name] = files[name].replace(kubernetes_advice, advice)
    return files


def _set_script_variables(script: str, **values: str) -> str:
    """Replace the values of variables defined at the top of a shell script."""
    for name, value in values.items():
        script = re.sub(rf"(?m)^{name}='.*'$", f"{name}='{value}'", script, count=1)
    return script


def _escape(text: str) -> str:
    """Escape `$`, so that Compose does not interpolate the text."""
    return text.replace("$", "$$")


def _format_required_variable(variable: str) -> str:
    return f"${{{variable}:?set it in .env, see docs/compose.md}}"


def _build_base_service(
    spec: Spec, container: Manifest, role: str, user: int = workload.SERVER_UID
) -> Service:
    """Return the fields that all services share, derived from a Kubernetes container."""
    limits = container["resources"]["limits"]
    memory = units.parse_bytes(limits["memory"])
    environment = {
        variable["name"]: _convert_env_var(variable) for variable in container.get("env", ())
    }
    return {
        "image": container["image"],
        "restart": "unless-stopped",
        "init": True,
        "user": f"{user}:{user}",
        "cap_drop": ["ALL"],
        "security_opt": ["no-new-privileges:true"],
        "mem_limit": memory,
        "memswap_limit": memory,  # no swap
        **({"cpus": specs.to_millicores(limits["cpu"]) / 1000} if "cpu" in limits else {}),
        "labels": {ROLE_LABEL: role, **spec.labels},
        **({"environment": environment} if environment else {}),
    }


def _convert_env_var(variable: Manifest) -> str:
    if "value" in variable:
        return _escape(variable["value"])
    source = variable["valueFrom"]["secretKeyRef"]
    name = PASSWORD_ENV_VARS[source["key"]]
    return f"${{{name}:-}}" if source.get("optional") else _format_required_variable(name)


def _config_name(spec: Spec, file: str) -> str:
    return f"{spec.name}-{file}"


def _mount_files(spec: Spec, service: Service, files: Mapping[str, str]) -> Service:
    """Mount files into a service, with a digest label so changes recreate the container."""
    if not files:
        return service
    digest = {workload.CONFIG_DIGEST_ANNOTATION: workload.config_digest({"data": files})}
    configs = [
        {"source": _config_name(spec, name), "target": f"{metadata.CONFIG_FOLDER}/{name}"}
        for name in files
    ]
    return service | {"labels": service["labels"] | digest, "configs": configs}


def _build_tmpfs_volume() -> dict[str, Any]:
    """Return a tmpfs volume owned by the server's user.

    A service-level `tmpfs` does not work: podman rejects `uid`, and runc before 1.1.8 drops `mode`
    when the container restarts, which prevents the server from starting.
    """
    options = f"uid={workload.SERVER_UID},gid={workload.SERVER_UID},mode=0700"
    return {"driver_opts": {"type": "tmpfs", "device": "tmpfs", "o": options}}


def _build_tmpfs_mounts(service: str, *folders: str) -> dict[str, str]:
    """Map the name of each of a service's tmpfs volumes to its mount specification."""
    names = {folder: f"{service}-tmpfs{folder.replace('/', '-')}" for folder in folders}
    return {name: f"{name}:{folder}" for folder, name in names.items()}


def _server_tmpfs_mounts(spec: Spec) -> dict[str, str]:
    return {} if metadata.is_plain(spec) else _build_tmpfs_mounts(spec.name, metadata.RUN_FOLDER)


def _restore_test_mounts(spec: Spec) -> dict[str, str]:
    return _build_tmpfs_mounts(
        metadata.restore_test_name(spec), metadata.RUN_FOLDER, metadata.DATA_FOLDER
    )


def _build_server_service(spec: Spec, container: Manifest, files: Mapping[str, str]) -> Service:
    command = container["command"]
    if spec.archive.store:  # use one container, since Docker ignores depends_on when it restarts
        restore = workload.build_restore_container(spec)["command"]
        command = ["sh", "-c", f"{' '.join(restore)} && exec {' '.join(command)}"]
    readiness_probe = container["readinessProbe"]
    startup = container["startupProbe"]
    address = f"${{REDIS_PUBLISH_ADDRESS:-{LOOPBACK}}}" if spec.access.password_secret else LOOPBACK
    service = _build_base_service(spec, container, "server") | {
        "container_name": _container_name(spec),
        "entrypoint": [_escape(arg) for arg in command],
        "ports": [f"{address}:${{REDIS_PUBLISH_PORT:-{REDIS_PORT}}}:{REDIS_PORT}"],
        "volumes": [
            f"{_data_volume_name(spec)}:{metadata.DATA_FOLDER}",
            *_server_tmpfs_mounts(spec).values(),
        ],
        "stop_grace_period": f"{round(liveness.STOP_GRACE_SECONDS)}s",
        "healthcheck": {
            "test": ["CMD", *readiness_probe["exec"]["command"]],
            "interval": f"{readiness_probe['periodSeconds']}s",
            "timeout": f"{readiness_probe['timeoutSeconds']}s",
            "retries": readiness_probe["failureThreshold"],
            "start_period": f"{startup['failureThreshold'] * startup['periodSeconds']}s",
        },
    }
    return _mount_files(spec, service, files)


def _build_exporter_service(spec: Spec, container: Manifest, files: Mapping[str, str]) -> Service:
    """Return the exporter service, published on loopback because it has no authentication."""
    service = _build_base_service(spec, container, "exporter")
    service["environment"]["REDIS_ADDR"] = f"redis://{spec.name}:{REDIS_PORT}"
    published = spec.monitoring.exporter.port or ""
    service["ports"] = [f"{LOOPBACK}:{published}:{workload.exporter_port(spec)}"]
    scripts = {name: text for name, text in files.items() if name.endswith(".lua")}
    return _mount_files(spec, service, scripts)


def _build_archiver_service(spec: Spec, store: str) -> Service:
    pod = archive.render_objects(spec, store)["archive.yaml"]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    *options, _server_in_the_cluster, _store = container["args"]
    service = _add_archive_credentials(
        spec, _build_base_service(spec, container, "archiver", archive.USER_ID), store
    )
    return service | {"command": [*options, _build_redis_url(spec), _escape(store)]}


def _build_redis_url(spec: Spec) -> str:
    user = f"{STURDIS_USER.name}@" if spec.access.password_secret else ""
    return f"redis://{user}{spec.name}:{REDIS_PORT}"


def _add_archive_credentials(spec: Spec, service: Service, store: str) -> Service:
    """Add the environment variables and files that a service needs to access the backup."""
    variables = STORE_ENV_VARS.get(store.partition(":")[0], S3_ENV_VARS)
    return service | {
        # Variables without a value are inherited from the host, if set.
        "environment": dict.fromkeys(variables) | service.get("environment", {}),
        "configs": [
            {"source": name, "target": path} for name, path, _ in _iter_archiver_files(spec)
        ],
    }


def _build_watch_service(spec: Spec) -> Service:
    """Build the `watch` service.

    The dashboard needs a password because other containers can reach it.
    """
    service = _build_base_service(spec, watch.build_container(spec), "watch", archive.USER_ID)
    del service["environment"][invocation.POD_NAMESPACE_ENV_VAR]
    service["environment"] |= {
        "STURDIS_NOTIFY": _format_required_variable("STURDIS_NOTIFY"),
        "STURDIS_HEARTBEAT": None,
        "STURDIS_WATCH_PASSWORD": _format_required_variable("STURDIS_WATCH_PASSWORD"),
        invocation.COMMAND_ENV_VAR: f"docker compose exec {watch.deployment_name(spec)} sturdis",
    }
    if spec.archive.store:
        service = _add_archive_credentials(spec, service, spec.archive.store)
        service["environment"][invocation.COMMAND_ENV_VAR] = (
            f"docker compose run --rm {spec.name}-tools"
        )
    return service | {
        "command": [*map(_escape, watch.build_args(spec, _build_redis_url(spec), "0.0.0.0"))],  # noqa: S104
        "ports": [f"{LOOPBACK}:${{WATCH_PUBLISH_PORT:-{watch.PORT}}}:{watch.PORT}"],
        "volumes": [f"{watch.deployment_name(spec)}:{watch.STATE_DIR}"],
    }


def _engine_name(spec: Spec) -> str:
    return f"{spec.name}-engine"


def _build_tool_services(spec: Spec, server: Manifest, archiver: Service) -> dict[str, Service]:
    """Build the `docker compose run` service and a helper that copies the server binary.

    A restore loads the data into a temporary server, which needs the deployment's server version
    and more memory than the backup process has. A profile excludes both services from `docker
    compose up`.
    """
    engine = _engine_name(spec)
    on_demand = {"profiles": ["tools"], "restart": "no"}
    copy = _build_base_service(
        spec, server | {"env": ()}, "engine", user=0
    )  # a new volume belongs to root
    copy |= on_demand | {
        "entrypoint": [
            "sh",
            "-c",
            _escape(pod_scripts.render_copy_server_script(task_pod.ENGINE_DIR)),
        ],
        "network_mode": "none",
        "volumes": [f"{engine}:{task_pod.ENGINE_DIR}"],
    }
    memory = copy["mem_limit"] + archiver["mem_limit"]
    tools = archiver | on_demand
    tools |= {
        "command": ["--help"],
        "labels": archiver["labels"] | {ROLE_LABEL: "tools"},
        "mem_limit": memory,
        "memswap_limit": memory,
        "depends_on": {engine: {"condition": "service_completed_successfully"}},
        "volumes": [f"{engine}:{task_pod.ENGINE_DIR}:ro"],
    }
    return {engine: copy, f"{spec.name}-tools": tools}


def _iter_archiver_files(spec: Spec) -> Iterator[tuple[str, str, dict[str, str]]]:
    """Yield the name, container path and source of each file the backup process needs."""
    owner = {"content": _format_required_variable(INSTALLATION_ENV_VAR)}
    yield _config_name(spec, "installation"), f"{archive.CLUSTER_CA_DIR}/ca.crt", owner
    if name := spec.archive.ca_secret:
        yield (
            _config_name(spec, "store-ca"),
            f"{archive.STORE_CA_DIR}/ca.crt",
            {"file": f"{name}.crt"},
        )
    if spec.archive.key_secret:
        # Use .env because age-keygen creates files with mode 0600, unreadable by the container
        # user.
        yield (
            _config_name(spec, "archive-key"),
            archive.KEY_FILE,
            {"content": _format_required_variable(ARCHIVE_KEY_ENV_VAR)},
        )


def _build_restore_test_service(
    spec: Spec, container: Manifest, files: Mapping[str, str]
) -> Service:
    """Return the nightly restore test service.

    Compose has no CronJob, so the service sleeps between runs. The first test runs shortly after
    startup.
    """
    minute, hour = map(int, archive.RESTORE_TEST_SCHEDULE.split()[:2])
    day = round(liveness.DAY_SECONDS)
    wait = f"{day} - ($(date +%s) - {3600 * hour + 60 * minute}) % {day}"
    restore_command = " ".join(workload.build_restore_container(spec)["command"])
    loop = (
        f"pause={archive.FIRST_TEST_DELAY_SECONDS}; while sleep $pause; do "
        f"timeout {pod_scripts.RESTORE_TEST_TIMEOUT_SECONDS} {restore_command} prove; "
        f"pause=$(({wait})); done"
    )
    service = _build_base_service(spec, container, "proof")
    service |= {
        "entrypoint": ["sh", "-c", _escape(loop)],
        "environment": service.get("environment", {})
        | {"POD_IP": metadata.restore_test_name(spec)},
        "volumes": [*_restore_test_mounts(spec).values()],
    }
    return _mount_files(spec, service, files)
