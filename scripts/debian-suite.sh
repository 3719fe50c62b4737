# shellcheck shell=sh disable=SC2154
# Unpacks packages of another Debian release into the user's cache, without root and without installing them.
# The packages come from the mirror that the machine's own apt uses.
#
# A script sets `suite` and `packages`, and sources this file. It then calls `unpack_packages`,
# puts its binaries into `$work/bin`, and calls `finish`. If the packages are already there, it exits here.
keyring=/usr/share/keyrings/debian-archive-keyring.gpg

cache=${XDG_CACHE_HOME:-$HOME/.cache}/sturdis
install_dir=$cache/$suite
work=$cache/$suite.partial

fail() {
  printf '%s\n' "error: $suite's packages could not be installed" "why:   $1" "do:    $2" >&2
  exit 1
}

# Unpack again whenever the package list changes.
[ "$(cat "$install_dir/packages" 2>/dev/null)" != "$packages" ] || exit 0

command -v apt-get >/dev/null && command -v dpkg >/dev/null ||
  fail "apt is not available" "run the tests anyway; tests that need these packages are skipped"
[ "$(dpkg --print-architecture)" = amd64 ] ||
  fail "only amd64 is supported" "run the tests anyway; tests that need these packages are skipped"
[ -r "$keyring" ] || fail "the Debian keyring is missing: $keyring" "apt install debian-archive-keyring"

# A mirror that serves the main component of the host's release may serve the other release too.
mirrors() {
  codename=$(. /etc/os-release && echo "${VERSION_CODENAME:-}")
  apt-get indextargets --format '$(CREATED_BY) $(RELEASE) $(COMPONENT) $(REPO_URI)' |
    sed -nE "s/^Packages ($codename|oldstable|stable) main //p" | sort -u
}

# Run apt-get with separate state, so that the host's apt state is neither read nor changed.
isolated_apt() {
  apt-get -qq -o Dir::State="$work/apt" -o Dir::State::status="$work/apt/status" \
    -o Dir::Cache="$work/apt" -o Dir::Etc::sourcelist="$work/apt/sources.list" \
    -o Dir::Etc::sourceparts=/dev/null -o Dir::Etc::preferencesparts=/dev/null \
    -o Acquire::Languages=none -o Acquire::Retries=3 -o APT::Update::Error-Mode=any \
    -o APT::Sandbox::User=root "$@"
}

# Only indexes signed by Debian are accepted, so it is safe to try third-party mirrors.
update() {
  for mirror in $(mirrors); do
    echo "deb [arch=amd64 signed-by=$keyring target=Packages] $mirror $suite main" > "$work/apt/sources.list"
    if isolated_apt update 2>"$work/apt/log"; then return; fi
  done
  return 1
}

# Downloads the packages, and extracts them into `$work/root`.
unpack_packages() {
  mkdir -p "$work/apt/lists/partial" "$work/debs"
  exec 9> "$work/lock"
  flock 9 # concurrent runs would conflict
  [ "$(cat "$install_dir/packages" 2>/dev/null)" != "$packages" ] || exit 0
  : > "$work/apt/status"
  update || fail "no configured apt mirror provides $suite: $(tail -n 1 "$work/apt/log" 2>/dev/null)" \
    "check that \`apt-get update\` works here, then run scripts/$suite-packages again"
  # shellcheck disable=SC2086 # split into one argument per package
  (cd "$work/debs" && isolated_apt download $packages) ||
    fail "a package could not be downloaded" "run scripts/$suite-packages again; completed downloads are kept"
  rm -rf "${work:?}/root" "${work:?}/bin"
  mkdir "$work/bin"
  for package in "$work"/debs/*.deb; do dpkg -x "$package" "$work/root"; done
}

# Moves the result into place last, so that an interrupted run is repeated.
finish() {
  echo "$packages" > "$work/packages"
  rm -rf "$work/apt" "$work/debs" "$install_dir"
  mv "$work" "$install_dir"
}
