#!/usr/bin/env node
// Starts the Python bundled in this platform's package: docs/decisions/program.md#the-npm-package
"use strict";

const { spawn } = require("node:child_process");
const fs = require("node:fs");
const os = require("node:os");
const path = require("node:path");
const tty = require("node:tty");
const { droppedOptions } = require("./dropped.js");
const { isUnderNohup, watchRunners } = require("./lifetime.js");
const { optionalDependencies, version } = require("./package.json");

const USAGE = 2;
const PLATFORMS = ["linux-x64", "linux-arm64", "darwin-x64", "darwin-arm64", "win32-x64"];
const isWindows = process.platform === "win32";
const platform = `${process.platform}-${process.arch}`;
const platformPackage = `sturdis-${platform}`;

function fail(what, why, next, code = "install") {
  console.error(`error[${code}]: ${what}\n  Reason: ${why}.\n  Fix: ${next}`);
  process.exit(USAGE);
}

// Called only after a failure, because Node's report is slow.
function requireSupportedPlatform() {
  const isMusl = process.platform === "linux" && !process.report.getReport().header.glibcVersionRuntime;
  if (isMusl || !PLATFORMS.includes(platform)) {
    fail(
      `the npm package has no build for ${process.platform} ${process.arch}${isMusl ? " with musl, as on Alpine" : ""}`,
      "it has builds for Linux with glibc and macOS, each on x64 and arm64, and for Windows on x64",
      "use a Debian image such as node:22-slim, or install Sturdis from Git with Python 3.11 or newer (docs/install.md)",
    );
  }
}

function findPackage() {
  // Only the published launcher lists the platform packages.
  const install = optionalDependencies
    ? "install the optional dependencies:\n    npm install --include=optional"
    : `copy the package from dist/npm/vendor, and install it (for production, use --save-prod):\n    npm install --save-dev ./vendor/${platformPackage}-${version}.tgz`;
  let manifest;
  try {
    manifest = require.resolve(`${platformPackage}/package.json`);
  } catch {
    requireSupportedPlatform();
    fail(
      `the package ${platformPackage} is missing`,
      optionalDependencies
        ? "it is an optional dependency, so --omit=optional or a node_modules from another system leaves it out"
        : "Sturdis was installed from files, and the file for this platform was not included",
      install,
    );
  }
  const found = require(manifest).version;
  if (found !== version) {
    fail(`${platformPackage} has version ${found}, but sturdis has ${version}`, "only one of them was upgraded", install);
  }
  return path.dirname(manifest);
}

function realPath(file) {
  try {
    return fs.realpathSync(file);
  } catch {
    return null;
  }
}

// Returns the shell command that runs this installation, for use in suggested commands.
function commandToType() {
  // npx and `npm run` add node_modules/.bin to PATH, which the user's shell does not have.
  const folders = (process.env.PATH ?? "").split(path.delimiter).filter((one) => path.basename(one) !== ".bin");
  const global = isWindows ? "node_modules/sturdis/sturdis.js" : "sturdis";
  if (folders.some((folder) => realPath(path.join(folder, global)) === __filename)) return "sturdis";

  if (process.versions.pnp) return "yarn sturdis"; // Yarn's Plug'n'Play has no node_modules
  // Never npx or bunx: wherever Sturdis is not installed, they would download a package of that name.
  const manager = process.env.npm_config_user_agent?.split("/")[0];
  const runner = { pnpm: "pnpm exec", bun: "bun run" }[manager];
  const start = realPath(process.env.INIT_CWD ?? "."); // scripts run in the project's root
  for (let folder = start, last; folder && folder !== last; last = folder, folder = path.dirname(folder)) {
    if (realPath(path.join(folder, "node_modules/sturdis/sturdis.js")) !== __filename) continue;
    if (runner) return `${runner} sturdis`;
    return `${path.relative(start, folder).replaceAll(path.sep, "/") || "."}/node_modules/.bin/sturdis`;
  }
  if (/^[\w@%+=:,./\\-]+$/.test(__filename)) return `node ${__filename}`;
  return isWindows ? `node "${__filename}"` : `node '${__filename.replaceAll("'", "'\\''")}'`;
}

const command = commandToType();
const dropped = droppedOptions(process.env, process.argv.slice(2), command);
if (dropped) fail(dropped.what, dropped.why, `run this command instead:\n    ${dropped.next}`, "usage");

const python = path.join(findPackage(), isWindows ? "python/python.exe" : "python/bin/python3");
// A terminal sends Ctrl-C to both processes, and a copy from here would count as a second one.
// Without a terminal the child gets a process group of its own, so that each signal reaches it once.
const sharesTerminal = isWindows || [0, 1, 2].some((descriptor) => tty.isatty(descriptor));
const child = spawn(python, [path.join(__dirname, "start.py"), ...process.argv.slice(2)], {
  detached: !sharesTerminal,
  env: { ...process.env, STURDIS_COMMAND: command, STURDIS_NOHUP: !isWindows && isUnderNohup() ? "1" : "" },
  // The pipe closes when this process is killed. On Windows, Node kills its children automatically.
  stdio: ["inherit", "inherit", "inherit", ...(isWindows ? [] : ["pipe"])],
});
const endWatch = isWindows ? () => {} : watchRunners(() => child.kill("SIGTERM"));
for (const signal of ["SIGINT", "SIGTERM", "SIGHUP"]) {
  process.on(signal, () => {
    // npm may exit on the same signal, which must not count as a second request to stop.
    endWatch();
    if (signal !== "SIGINT" || !sharesTerminal) child.kill(signal);
  });
}
child.on("error", (error) => {
  requireSupportedPlatform();
  fail(`cannot start ${python}`, `${error.code}. On Linux, it requires glibc 2.28 or newer`, "reinstall it:\n    npm ci");
});
child.on("exit", (status, signal) => process.exit(signal ? 128 + os.constants.signals[signal] : status));
