"""Publish the parts of a release that are still missing; see docs/releasing.md.

Nothing that is already published is replaced.
Each command checks for conflicts before it publishes anything, and stops if a lookup fails.
"""

import argparse
import base64
import hashlib
import json
import subprocess
import sys
import tarfile
from pathlib import Path
from typing import Any

REVISION_LABEL = "org.opencontainers.image.revision"


class PublishError(Exception):
    """A command failed, or the published release conflicts with this build."""


def run(*command: str | Path) -> None:
    """Run a command, and raise PublishError if it fails."""
    if subprocess.run(command, check=False).returncode:
        raise PublishError(f"`{' '.join(map(str, command))}` failed")


def query(*command: str, not_found: str) -> Any:
    """Return a command's JSON output, or None if it fails with the message `not_found`."""
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode == 0:
        return json.loads(result.stdout)
    if not_found in result.stdout + result.stderr:
        return None
    raise PublishError(f"`{' '.join(command)}` failed:\n{result.stdout}{result.stderr}")


def require_identical(name: str, *, published: object, built: object) -> None:
    """Report that `name` is skipped, or raise PublishError if it differs from this build."""
    if published != built:
        raise PublishError(
            f"{name} is already published with different contents\n"
            f"published:  {published}\n"
            f"this build: {built}\n"
            "See docs/releasing.md#rerunning-a-failed-release."
        )
    sys.stderr.write(f"skipping {name}, which is already published\n")


def read_manifest(package: Path) -> dict[str, Any]:
    """Return the package.json of an npm package."""
    with tarfile.open(package) as archive:
        return json.load(archive.extractfile("package/package.json"))


def publish_npm(packages: list[Path]) -> None:
    """Publish the npm packages that the registry lacks."""
    manifests = {package: read_manifest(package) for package in packages}
    unpublished = []
    for package, manifest in manifests.items():
        name = f"{manifest['name']}@{manifest['version']}"
        integrity = query("npm", "view", name, "dist.integrity", "--json", not_found="E404")
        if integrity is None:
            unpublished.append(package)
        else:
            digest = base64.b64encode(hashlib.sha512(package.read_bytes()).digest()).decode()
            require_identical(name, published=integrity, built=f"sha512-{digest}")

    # The launcher comes last, so that nobody can install it before its dependencies exist.
    unpublished.sort(key=lambda package: "optionalDependencies" in manifests[package])
    for package in unpublished:
        # npm would take a relative path such as npm/sturdis.tgz for a repository on GitHub.
        run("npm", "publish", "--access", "public", package.resolve())


def tag_image(image: str, version: str, digest: str, commit: str) -> None:
    """Tag an image that was pushed by digest, unless the tag exists."""
    imagetools = ("docker", "buildx", "imagetools")
    name = f"{image}:{version}"
    inspect = (*imagetools, "inspect", name, "--format", "{{json .Image}}")
    platforms = query(*inspect, not_found=f"{name}: not found")
    if platforms is None:
        run(*imagetools, "create", "--tag", name, f"{image}@{digest}")
        return

    # Each build has a new digest, so an earlier build of the same commit is accepted.
    commits = {
        platform["config"].get("Labels", {}).get(REVISION_LABEL) for platform in platforms.values()
    }
    require_identical(name, published=commits, built={commit})


def publish_github_release(tag: str, notes: Path, files: list[Path]) -> None:
    """Create or complete a GitHub release. It stays a draft until it has all its files."""
    view = ("gh", "release", "view", tag, "--json", "assets,isDraft")
    release = query(*view, not_found="release not found")
    if release is None:
        run("gh", "release", "create", tag, "--draft", "--verify-tag", "--notes-file", notes)
        release = {"assets": [], "isDraft": True}

    assets = {asset["name"]: asset for asset in release["assets"]}
    unpublished = []
    for file in files:
        asset = assets.get(file.name)
        if asset and asset["state"] == "uploaded":
            digest = hashlib.sha256(file.read_bytes()).hexdigest()
            require_identical(file.name, published=asset["digest"], built=f"sha256:{digest}")
        else:
            unpublished.append(file)

    for file in unpublished:
        # An interrupted upload can leave an empty asset, which blocks the name.
        if file.name in assets:
            run("gh", "release", "delete-asset", tag, file.name, "--yes")
        run("gh", "release", "upload", tag, file)
    if release["isDraft"]:
        run("gh", "release", "edit", tag, "--draft=false")


def main(argv: list[str]) -> None:
    """Run one command, and exit with 1 if it fails."""
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(required=True)

    npm = commands.add_parser("npm", help=publish_npm.__doc__)
    npm.add_argument("packages", nargs="+", type=Path)
    npm.set_defaults(function=publish_npm)

    image = commands.add_parser("image", help=tag_image.__doc__)
    for name in ("image", "version", "digest", "commit"):
        image.add_argument(name)
    image.set_defaults(function=tag_image)

    github = commands.add_parser("github", help=publish_github_release.__doc__)
    github.add_argument("tag")
    github.add_argument("notes", type=Path)
    github.add_argument("files", nargs="+", type=Path)
    github.set_defaults(function=publish_github_release)

    args = vars(parser.parse_args(argv))
    function = args.pop("function")
    try:
        function(**args)
    except PublishError as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main(sys.argv[1:])
