"""The public Python API, documented in docs/library.md. All other modules are internal.

Each name is imported when it is first used. So a program loads only what it needs, and the module
also works on Windows, where some commands do not.
"""

import pkgutil
from typing import TYPE_CHECKING

__all__ = [
    "ClusterRequest",
    "RestoreRequest",
    "SturdisError",
    "TargetRequest",
    "UpRequest",
    "Verdict",
    "at_address",
    "call",
    "copy",
    "deployment",
    "doctor",
    "export",
    "load_spec",
    "parse_address",
    "parse_moment",
    "probe",
    "repair",
    "restore",
    "status",
    "up",
    "using_keys",
    "verify",
    "watch",
]

_DEFINED_AS = {
    "ClusterRequest": "sturdis.model.target:ClusterRequest",
    "RestoreRequest": "sturdis.data.restore.run:RestoreRequest",
    "SturdisError": "sturdis.errors:SturdisError",
    "TargetRequest": "sturdis.model.target:TargetRequest",
    "UpRequest": "sturdis.deploy.up.run:UpRequest",
    "Verdict": "sturdis.model.report:Verdict",
    "at_address": "sturdis.access.connect.server:at_address",
    "call": "sturdis.access.connect.command:call",
    "copy": "sturdis.data.copy.run:copy",
    "deployment": "sturdis.model.render.passwords:build_manifests",
    "doctor": "sturdis.health.doctor.run:doctor",
    "export": "sturdis.queues.export_run:export",
    "load_spec": "sturdis.model.spec.load:load_spec",
    "parse_address": "sturdis.model.address:parse",
    "parse_moment": "sturdis.data.restore.plan:parse_moment",
    "probe": "sturdis.health.probe.run:probe",
    "repair": "sturdis.data.repair.run:repair",
    "restore": "sturdis.data.restore.run:restore",
    "status": "sturdis.data.archive.stream.status:status",
    "up": "sturdis.deploy.up.run:up",
    "using_keys": "sturdis.data.archive.stores.keys:using_keys",
    "verify": "sturdis.health.verify.run:verify",
    "watch": "sturdis.queues.run:watch",
}

if TYPE_CHECKING:
    from sturdis.access.connect.command import call
    from sturdis.access.connect.server import at_address
    from sturdis.data.archive.stores.keys import using_keys
    from sturdis.data.archive.stream.status import status
    from sturdis.data.copy.run import copy
    from sturdis.data.repair.run import repair
    from sturdis.data.restore.plan import parse_moment
    from sturdis.data.restore.run import RestoreRequest, restore
    from sturdis.deploy.up.request import UpRequest
    from sturdis.deploy.up.run import up
    from sturdis.errors import SturdisError
    from sturdis.health.doctor.run import doctor
    from sturdis.health.probe.run import probe
    from sturdis.health.verify.run import verify
    from sturdis.model.address import parse as parse_address
    from sturdis.model.render.passwords import build_manifests as deployment
    from sturdis.model.report import Verdict
    from sturdis.model.spec.load import load_spec
    from sturdis.model.target import ClusterRequest, TargetRequest
    from sturdis.queues.export_run import export
    from sturdis.queues.run import watch
else:
    # Type checkers must not see this function, or they would accept any misspelled name.
    def __getattr__(name: str) -> object:
        if name not in _DEFINED_AS:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}", name=name)
        return pkgutil.resolve_name(_DEFINED_AS[name])


def __dir__() -> list[str]:
    return __all__
