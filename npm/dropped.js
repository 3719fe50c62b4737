// Options that a package manager kept for itself: docs/decisions/program.md#the-npm-package
"use strict";

const { runnerCommands } = require("./lifetime.js");

const isOption = (word) => /^--?[a-z]/i.test(word);

function quoted(word) {
  if (word.includes("://")) return "URL"; // it may hold a password or a token
  return /^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;
}

// Yarn 1 parses the words before the first `--` itself, and drops the options among them with their
// values. Without a `--` only `exec` does so. `name` is the program or script that Yarn was to run.
function droppedByYarn(typed, name, { always = false, layers = 1 } = {}) {
  const start = typed.indexOf(name) + 1;
  const dashes = typed.indexOf("--");
  if (start === 0 || (dashes < 0 && !always)) return null;
  const options = typed.slice(start, dashes < 0 ? typed.length : dashes).filter(isOption);
  if (options.length === 0) return null;
  const retyped = [...typed.slice(0, start), ...Array(layers).fill("--"), ...typed.slice(start)];
  return {
    what: `Yarn 1 has dropped ${options.map((option) => option.split("=")[0]).join(", ")}`,
    why: "it forwards only the options that follow the first `--`, so Sturdis would run a different command from the one you typed",
    next: `yarn ${retyped.map(quoted).join(" ")}`,
  };
}

function checkYarn(env) {
  let cooked, original;
  try {
    ({ cooked, original } = JSON.parse(env.npm_config_argv));
  } catch {
    return null;
  }
  if (cooked[0] === "exec") return droppedByYarn(original, "sturdis", { always: true });
  // Yarn appends words to a script, so they are ours only if it ends in a Sturdis without a command.
  const [, name] = cooked;
  const lastCommand = (name === "sturdis" ? name : (env.npm_lifecycle_script ?? "")).split(/[;&|]/).pop();
  if (!/(^|[\s/])sturdis(\s|$)/.test(lastCommand) || /\s--(\s|$)/.test(lastCommand)) return null;
  // `yarn workspace` starts a second Yarn, which has never seen what the first one dropped.
  const workspace = runnerCommands().map((command) => command.match(/\s(workspaces? .*\S)/)?.[1]).find(Boolean);
  return droppedByYarn(original, name) ?? (workspace ? droppedByYarn(workspace.split(" "), name, { layers: 2 }) : null);
}

// npm turns the options before `--` into variables. Most could also be settings of npm, but not this one.
function checkNpm(env, words, sturdis) {
  if (!env.npm_config_ephemeral || words[0] !== "up" || words.includes("--ephemeral")) return null;
  return {
    what: "npm has dropped --ephemeral",
    why: "it forwards only the options that follow the first `--`, so the server would use your persistent data",
    next: `${env.npm_command === "exec" ? `${sturdis} up` : `npm run ${env.npm_lifecycle_event} --`} --ephemeral -- COMMAND`,
  };
}

// Without --yes, a command still shows its plan and asks. In a script, `apply` may not.
function checkNpmDryRun(env, words, sturdis) {
  const own = words.includes("--") ? words.slice(0, words.indexOf("--")) : words;
  const isConfirmed = own.includes("--yes") || own.includes("-y") || own[0] === "apply";
  if (env.npm_config_dry_run !== "true" || !isConfirmed || own.includes("--dry-run")) return null;
  const retyped = [...own, "--dry-run", ...words.slice(own.length)];
  return {
    what: "npm has dropped --dry-run",
    why: "it forwards only the options that follow the first `--`, so this command would change your data",
    next: env.npm_command === "exec" ? `${sturdis} ${retyped.map(quoted).join(" ")}` : `npm run ${env.npm_lifecycle_event} -- --dry-run`,
  };
}

// Returns the error if the package manager has not passed on all that the user typed; else null.
// `sturdis` is the command that runs this installation.
function droppedOptions(env, words, sturdis) {
  if (env.npm_config_user_agent?.startsWith("yarn/1.")) return checkYarn(env);
  return checkNpm(env, words, sturdis) ?? checkNpmDryRun(env, words, sturdis);
}

module.exports = { droppedOptions };
