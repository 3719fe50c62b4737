"""A user who takes over from Argo CD or Helm, and does only what the commands print."""

import re
import shutil
import time
from pathlib import Path

import yaml

from tests import tiers
from tests.cluster import gitops
from tests.cluster.applying import extract_commands, run_in_shell
from tests.cluster.clusters import Cluster
from tests.cluster.handwritten import PASSWORD
from tests.cluster.handwritten_gitops import GitOpsDeployment, format_ref

PREPARE = "sturdis apply --prepare --env prod --yes"
ADOPT = "sturdis apply --adopt --env prod --yes"
MAX_REFUSALS = 4


def find_commands(output, pattern):
    """Return each distinct indented line that starts with the pattern."""
    return [line for line in dict.fromkeys(extract_commands(output)) if re.match(pattern, line)]


def has_rejected_stateful_set(status):
    return "updates to statefulset spec" in status.get("operationState", {}).get("message", "")


class TakeoverUser:
    def __init__(self, cluster: Cluster, old: GitOpsDeployment, folder: Path):
        self.cluster = cluster
        self.old = old
        self.repository = gitops.create_repository(folder, old.branch)
        self.transcript = folder / "transcript.txt"
        self.old_application = gitops.Application(cluster, old.application_name)
        self.application = gitops.Application(cluster, old.server.name)
        self.manifests = {format_ref(m): m for m in old.build_objects() if old.is_in_git(m)}
        self.config = {
            "name": old.server.name,
            "namespace": old.namespace,
            "profile": old.profile,
            "engine": {"image": old.server.image},
        }
        self.refusals = 0
        self.blocks = 0
        self.commit = ""

    def log(self, text):
        with self.transcript.open("a") as file:
            print(time.strftime("[%X]"), text, file=file)

    def try_command(self, command):
        """Return the exit code and the output of a command line."""
        self.log(f"$ {command}")
        # Only the commands that store the password get it.
        variable = f"REDISCLI_AUTH={PASSWORD}; " if "REDISCLI_AUTH" in command else ""
        result = run_in_shell(f"exec 2>&1 </dev/null; {variable}{command}", self.repository.folder)
        self.log(f"exit code {result.returncode}\n{result.stdout}")
        assert PASSWORD not in result.stdout, f"`{command}` printed the password"
        return result.returncode, result.stdout

    def run_command(self, command):
        code, output = self.try_command(command)
        assert code == 0, f"`{command}` exited with {code}\n{output}"
        return output

    def deploy_handwritten(self):
        old = self.old
        others = [m for m in old.build_objects() if not old.is_in_git(m)]
        if others:
            self.cluster.apply(*others, namespace=old.namespace)
        (self.repository.folder / old.directory).mkdir(parents=True)
        if old.is_helm:
            self._deploy_change("Deploy Redis")
            return
        path = f"{old.parent_directory}/{old.application_name}.yaml"
        application = old.build_application(self.repository.git("remote", "get-url", "origin"))
        (self.repository.folder / path).write_text(yaml.safe_dump(application))
        self._push_manifests("Deploy Redis")
        self.run_command(f"kubectl apply -f {path}")
        self.sync(self.old_application)
        self.old_application.until(lambda status: gitops.is_settled(status, self.commit))

    def _push_manifests(self, message):
        directory = self.repository.folder / self.old.directory
        shutil.rmtree(directory)
        for path, documents in self.old.build_files([*self.manifests.values()]).items():
            (directory / path).parent.mkdir(parents=True, exist_ok=True)
            (directory / path).write_text(yaml.safe_dump_all(documents))
        self.commit = self.repository.push(message)

    def _deploy_change(self, message):
        self._push_manifests(message)
        if self.old.is_helm:
            self.run_helm(f"upgrade --install old {self.old.directory} --wait")
        else:
            self.sync(self.old_application)

    def run_helm(self, arguments):
        self.run_command(f"{tiers.helm()} -n {self.old.namespace} {arguments}")

    def sync(self, application):
        """Make Argo CD compare the last commit, and start a sync unless that is automated."""
        self.log(f"sync {application.name}")
        application.compare()
        if "automated" not in application.read()["spec"].get("syncPolicy", {}):
            application.start_sync(self.commit, prune=self.old.prunes)
            application.until(lambda status: "finishedAt" in status.get("operationState", {}))

    def prepare(self):
        """Follow the advice of each refusal, and return the output of the run that passes."""
        previous = ""
        while True:
            self.repository.spec.write_text(yaml.safe_dump(self.config))
            code, output = self.try_command(ADOPT if self.old.is_helm else PREPARE)
            if block := find_commands(output, r"\w+: [{\[]"):
                self.blocks += 1
                assert self.blocks == 1, f"--prepare suggested a second block\n{output}"
                self.config |= yaml.safe_load("\n".join(block))
            elif code == 0:
                return output
            if code:
                self.refusals += 1
                is_stuck = output == previous or self.refusals > MAX_REFUSALS
                assert not is_stuck, f"--prepare still refuses after following its advice\n{output}"
                previous = output
                self._follow_refusal(output)

    def _follow_refusal(self, output):
        for command in find_commands(output, r"(.*\| )?kubectl "):
            self.run_command(command)
        if self._edit_manifests(" ".join(output.split())):
            self._deploy_change("Prepare the takeover")
            if not self.old.is_helm:
                self.old_application.until(lambda status: gitops.last_synced(status) == self.commit)
        if "- prune/required:" in output:
            return  # the first hand-over step is to repeat the command until this is gone
        if step := re.search(r"Remove (.*) from the manifests of", output):
            self._hand_over(re.findall(r"\w+/[-\w]+", step[1]))

    def _edit_manifests(self, advice):
        """Make the changes that the advice asks for, and return whether there are any."""
        selectors = re.findall(r"(?i)for (\S+): change its selector to (\{.*?\})", advice)
        for ref, text in selectors:
            spec, labels = self.manifests[ref]["spec"], yaml.safe_load(text)
            field = "podSelector" if "podSelector" in spec else "selector"
            spec[field] = labels if ref.startswith("service/") else {"matchLabels": labels}
        protections = re.findall(r"`(\S+): (\S+)` to the manifests of (.*?), and deploy", advice)
        for key, value, refs in protections:
            for ref in refs.split(", "):
                self.manifests[ref]["metadata"]["annotations"] = {key: value}
        return bool(selectors or protections)

    def _hand_over(self, refs):
        removed = [ref for ref in refs if self.manifests.pop(ref, None)]
        assert removed, "the hand-over steps list no manifest that is still in Git"
        self.log(f"remove from {self.old.directory}: {' '.join(removed)}")
        self._deploy_change("Hand over Redis")

    def render(self):
        """Render and push the manifests, and return what was printed."""
        code, output = self.try_command("sturdis render")
        for command in find_commands(output, r"kubectl .*annotate "):
            self.run_command(command)
        if code:
            assert "--yes" in output, f"render exited with {code}\n{output}"
            output += self.run_command("sturdis render --yes")
        self.commit = self.repository.push("Render the manifests")
        return output

    def deploy_rendered(self, steps):
        """Apply the generated Application, and return once it has synced."""
        self.run_command(f"kubectl apply -f apps/infrastructure/{self.application.name}.yaml")
        self.sync(self.application)
        if has_rejected_stateful_set(self._wait_for_sync(has_rejected_stateful_set)):
            commands = find_commands(steps, r"kubectl .* --cascade=orphan")
            assert commands, "the sync failed, and no printed step deletes the StatefulSet"
            self.run_command(commands[0])
            if step := re.search(r"\d\. Label the pod.*\n +(sturdis .*)", steps):
                self.run_command(f"{step[1]} --yes")
            self.sync(self.application)
            self._wait_for_sync(lambda _status: False)

    def _wait_for_sync(self, is_expected_failure):
        def has_ended(status):
            if is_expected_failure(status) or gitops.last_synced(status) == self.commit:
                return True
            operation = status.get("operationState", {})
            has_failed = operation.get("phase") in {"Failed", "Error"}
            assert not has_failed, f"the sync failed: {operation['message']}"
            for condition in status.get("conditions", ()):
                is_invalid = condition["type"] in {"ComparisonError", "InvalidSpecError"}
                assert not is_invalid, f"the Application cannot sync: {condition['message']}"
            return False

        return self.application.until(has_ended)

    def run_last_step(self, steps):
        commands = find_commands(steps, r"sturdis verify .*--context")
        assert commands, "no printed step runs sturdis verify --context"
        self.run_command(commands[0])
