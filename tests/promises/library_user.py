"""A program written against the library of 71b5e86; it prints the same with that release."""

import sys
from pathlib import Path

from sturdis.core.errors import SturdisError
from sturdis.core.local import UpRequest
from sturdis.core.notices import Ready
from sturdis.core.spec import Memory, Spec, maxmemory

from sturdis import wiring


def serve():
    spec = Spec(memory=Memory(limit="100Mi"))
    request = UpRequest(
        spec,
        data=Path("data"),
        server="embedded",
        port=0,
        metrics_port=0,
        command=(sys.executable, __file__, "use"),
    )
    notices = []
    status = wiring.up(request, tell=notices.append)
    yield f"up {status} {isinstance(notices[0], Ready)} {maxmemory(spec)}"
    yield f"repair {wiring.repair(Path('copy'), agree=lambda _plan: False).done}"
    yield f"doctor {wiring.doctor(data=Path('copy')).exit_status}"
    try:
        wiring.load_spec(Path("missing.yaml"))
    except SturdisError as error:
        yield error.code


def use():
    yield f"call {wiring.call(['incr', 'key'])}"
    yield f"resolve {wiring.resolve().running.at.ephemeral}"
    yield f"heal {list(wiring.heal(agree=lambda _plan: None).steps)}"
    yield f"copy {len(wiring.copy(Path('copy'), None, lambda _step: None).files)}"
    wiring.write_report("password", "sample-password\n")
    yield wiring.read_new_password(Path("password"))
    yield wiring.read_password("password").password


if __name__ == "__main__":
    sys.stdout.writelines(f"{line}\n" for line in (use() if sys.argv[1:] else serve()))
