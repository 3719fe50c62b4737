# shellcheck shell=sh disable=SC2154
# Unpacks packages of another Debian release into the user's cache, without root and without installing them.
# The packages come from the mirror that the machine's own apt uses.
#
# A script sets `suite` and `packages`, and sources this file. It then calls `unpack_packages`,
# puts its programs into `$work/bin`, and calls `finish`. If the packages are already there, it exits here.
keyring=/usr/share/keyrings/debian-archive-keyring.gpg

cache=${XDG_CACHE_HOME:-$HOME/.cache}/sturdis
done=$cache/$suite
work=$cache/$suite.partial

stop() {
  printf '%s\n' "error: $suite's packages are not here" "why:   $1" "do:    $2" >&2
  exit 1
}

# A change of the list of packages makes a new folder.
[ "$(cat "$done/packages" 2>/dev/null)" != "$packages" ] || exit 0

command -v apt-get >/dev/null && command -v dpkg >/dev/null ||
  stop "no apt on this machine" "run the tests without them: they say what they left out"
[ "$(dpkg --print-architecture)" = amd64 ] ||
  stop "they are unpacked for amd64 alone" "run the tests without them: they say what they left out"
[ -r "$keyring" ] || stop "no keys of Debian at $keyring" "apt install debian-archive-keyring"

# What holds the machine's own release, from its main component, may hold the other release too.
mirrors() {
  own=$(. /etc/os-release && echo "${VERSION_CODENAME:-}")
  apt-get indextargets --format '$(CREATED_BY) $(RELEASE) $(COMPONENT) $(REPO_URI)' |
    sed -nE "s/^Packages ($own|oldstable|stable) main //p" | sort -u
}

# apt with a state of its own: the machine's is neither read nor changed.
apt_alone() {
  apt-get -qq -o Dir::State="$work/apt" -o Dir::State::status="$work/apt/status" \
    -o Dir::Cache="$work/apt" -o Dir::Etc::sourcelist="$work/apt/sources.list" \
    -o Dir::Etc::sourceparts=/dev/null -o Dir::Etc::preferencesparts=/dev/null \
    -o Acquire::Languages=none -o Acquire::Retries=3 -o APT::Update::Error-Mode=any \
    -o APT::Sandbox::User=root "$@"
}

# Only what Debian's keys have signed is taken, so a mirror of something else merely fails.
update() {
  for mirror in $(mirrors); do
    echo "deb [arch=amd64 signed-by=$keyring target=Packages] $mirror $suite main" > "$work/apt/sources.list"
    if apt_alone update 2>"$work/apt/log"; then return; fi
  done
  return 1
}

# Downloads the packages, and extracts them into `$work/root`.
unpack_packages() {
  mkdir -p "$work/apt/lists/partial" "$work/debs"
  exec 9> "$work/lock"
  flock 9 # two runs at once would meet
  [ "$(cat "$done/packages" 2>/dev/null)" != "$packages" ] || exit 0
  : > "$work/apt/status"
  update || stop "no mirror of this machine's apt gives $suite: $(tail -n 1 "$work/apt/log" 2>/dev/null)" \
    "check that \`apt-get update\` works here, then scripts/$suite-packages again"
  # shellcheck disable=SC2086 # one word for each package
  (cd "$work/debs" && apt_alone download $packages) ||
    stop "a package could not be fetched" "scripts/$suite-packages again: what was fetched is kept"
  rm -rf "${work:?}/root" "${work:?}/bin"
  mkdir "$work/bin"
  for package in "$work"/debs/*.deb; do dpkg -x "$package" "$work/root"; done
}

# Moves the result into place last, so that an interrupted run is repeated.
finish() {
  echo "$packages" > "$work/packages"
  rm -rf "$work/apt" "$work/debs" "$done"
  mv "$work" "$done"
}
