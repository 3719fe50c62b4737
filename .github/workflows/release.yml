# Builds, tests, signs and publishes a tag. docs/releasing.md describes the setup and reruns.
name: release
on:
  push:
    tags: ["v*"]

permissions:
  contents: read

# Two runs for the same tag could both find a version unpublished.
concurrency:
  group: release-${{ github.ref }}

jobs:
  build:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - name: Check that the tag matches the package version
        run: test "$GITHUB_REF_NAME" = "v$(PYTHONPATH=src python3 -c 'import sturdis; print(sturdis.__version__)')"
      - name: Check that the changelog has a section for this release
        run: |
          grep --fixed-strings --line-regexp "## ${GITHUB_REF_NAME#v}" CHANGELOG.md
      - run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends redis-server python3-venv
      - run: sudo systemctl stop redis-server # the documentation examples need port 6379
      - run: make lint
      - run: THOROUGH=1 make test-all
      - name: Build a reproducible wheel and source distribution
        run: |
          SOURCE_DATE_EPOCH=$(git log -1 --format=%ct)
          export SOURCE_DATE_EPOCH
          .venv/bin/python scripts/build_release.py "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" "$GITHUB_REF_NAME"
          scripts/sbom > dist/sbom.json
      - name: Smoke-test the wheel
        run: |
          python3 -m venv /tmp/installed
          /tmp/installed/bin/pip install --quiet dist/*.whl
          cd /tmp && /tmp/installed/bin/sturdis up --ephemeral -- /tmp/installed/bin/sturdis verify
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with: { name: dist, path: dist, if-no-files-found: error, overwrite: true }

  build-npm:
    needs: build
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
      - run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends python3-venv
      - run: REPOSITORY="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" make npm
      - name: Smoke-test the npm packages
        run: |
          version=${GITHUB_REF_NAME#v}
          mkdir /tmp/installed && cd /tmp/installed
          npm install --offline "$GITHUB_WORKSPACE"/dist/npm/vendor/sturdis{,-linux-x64}-"$version".tgz
          ./node_modules/.bin/sturdis up --ephemeral -- ./node_modules/.bin/sturdis verify
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with: { name: npm, path: dist/npm, if-no-files-found: error, overwrite: true }

  # This job is a trusted publisher on npm, which requires npm 11 and permission to publish directly.
  npm:
    needs: build-npm
    runs-on: ubuntu-24.04
    environment: release
    permissions: { contents: read, id-token: write }
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { name: npm, path: npm }
      - run: npx --yes --package npm@11 -- python3 scripts/publish.py npm npm/*.tgz
        env: { NPM_CONFIG_PROVENANCE: "true" }

  # This job is a trusted publisher on PyPI, so it needs no password. It also signs the files.
  pypi:
    needs: build
    runs-on: ubuntu-24.04
    environment: release
    permissions: { id-token: write }
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { name: dist, path: dist }
      - run: rm dist/sbom.json
      # PyPI accepts an identical file again, and rejects a different one.
      # Do not set skip-existing, which would hide that rejection.
      - uses: pypa/gh-action-pypi-publish@release/v1

  image:
    needs: build
    runs-on: ubuntu-24.04
    environment: release
    permissions: { attestations: write, contents: read, id-token: write, packages: write }
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - name: Build the image for amd64 and arm64, test it, and push it untagged
        id: push
        env: { TOKEN: "${{ github.token }}" }
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}
          docker run --rm --privileged docker.io/tonistiigi/binfmt --install arm64
          docker buildx create --use
          for platform in linux/amd64 linux/arm64; do
            docker buildx build --platform "$platform" --load --tag "try" .
            docker run --rm --platform "$platform" --read-only --cap-drop all try --version
          done
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$TOKEN"
          docker buildx build --platform linux/amd64,linux/arm64 --sbom true --provenance mode=max \
            --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" \
            --label "org.opencontainers.image.revision=$GITHUB_SHA" \
            --output "type=image,name=$image,push-by-digest=true,name-canonical=true,push=true" \
            --metadata-file pushed.json .
          echo "image=$image" >> "$GITHUB_OUTPUT"
          echo "digest=$(jq --raw-output '."containerimage.digest"' pushed.json)" >> "$GITHUB_OUTPUT"
      - uses: actions/attest-build-provenance@a2bbfa25375fe432b6a289bc6b6cd05ecd0c4c32 # v4.1.0
        with:
          subject-name: ${{ steps.push.outputs.image }}
          subject-digest: ${{ steps.push.outputs.digest }}
          push-to-registry: true
      - name: Tag the image last, so that a tagged image always has its attestation
        env:
          IMAGE: ${{ steps.push.outputs.image }}
          DIGEST: ${{ steps.push.outputs.digest }}
        run: python3 scripts/publish.py image "$IMAGE" "${GITHUB_REF_NAME#v}" "$DIGEST" "$GITHUB_SHA"

  notes:
    needs: [pypi, npm, image]
    runs-on: ubuntu-24.04
    permissions: { contents: write }
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { name: dist, path: dist }
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { name: npm, path: npm }
      - name: Create the GitHub release, with notes from the changelog
        env: { GH_TOKEN: "${{ github.token }}" }
        run: |
          awk -v wanted="${GITHUB_REF_NAME#v}" '/^## / { on = $2 == wanted; next } on' CHANGELOG.md > notes.md
          test -s notes.md
          python3 scripts/publish.py github "$GITHUB_REF_NAME" notes.md dist/* npm/vendor/*
