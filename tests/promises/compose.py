"""A Compose stack of a build, on the stand-in for the Docker engine."""

import contextlib
import json
import shutil
import subprocess
import sys

from tests.documents import ROOT
from tests.promises import jobs
from tests.support.compose_services import engine, load_project

SPEC = "access: {passwordSecret: env}\nengine: {image: 'redis:8.0.2'}\n"

RENDER = ("render", "--as", "compose", "--spec", "compose/sturdis.yaml", "-o", "compose")


def prepare(folder):
    folder.mkdir()
    (folder / "sturdis.yaml").write_text(SPEC)
    names = ("REDIS", "REDIS_EXPORTER", "REDIS_STURDIS")
    passwords = (jobs.PASSWORD, "of-the-exporter", "of-sturdis")
    lines = (f"{name}_PASSWORD={text}\n" for name, text in zip(names, passwords, strict=True))
    (folder / ".env").write_text("".join(lines))


@contextlib.contextmanager
def running(build):
    """Run the stack on the volumes in `compose-volumes`; yield a caller of functions in `jobs`."""
    model = load_project(build.folder / "compose")
    engine_dir = build.folder / "engine"
    volumes = build.folder / "compose-volumes"
    with engine(engine_dir) as docker:
        if volumes.exists():
            volumes.rename(engine_dir / "volumes")
        docker.start(model, "redis")
        docker.await_healthy(model, "redis")

        def call(function):
            program = (
                "import json; from tests.promises import jobs;"
                f"print(json.dumps(jobs.{function}('redis://:{jobs.PASSWORD}@127.0.0.1')))"
            )
            command = [*docker.enter, sys.executable, "-c", program]
            return json.loads(subprocess.check_output(command, cwd=ROOT))

        yield call
    (engine_dir / "volumes").rename(volumes)
    shutil.rmtree(engine_dir)
