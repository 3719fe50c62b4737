"""Run three servers and three Sentinels locally, for `topology: sentinel`."""

import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from queue import Empty

from sturdis.access.local import signals
from sturdis.data.archive.notices import Notice as ArchiveNotice
from sturdis.deploy.up import deployment, host
from sturdis.deploy.up.command import UserCommand
from sturdis.deploy.up.request import UpRequest
from sturdis.deploy.up.sentinel import group as groups
from sturdis.deploy.up.sentinel.group import GroupContext, LocalSentinelGroup
from sturdis.deploy.up.sentinel.member import (
    GroupEvent,
    MemberExited,
    MemberReported,
    SupervisedMember,
)
from sturdis.deploy.up.sentinel.monitor import FailoverMonitor, is_port_free
from sturdis.deploy.up.sentinel.publication import MasterPublisher
from sturdis.deploy.up.supervisor import (
    CommandExited,
    ExitedUnexpectedly,
    LoadingNotice,
    MasterElected,
    MasterPromoted,
    MemberFailed,
    MemberNotice,
    Notice,
    Recovered,
    ServerReady,
    StopRequested,
)
from sturdis.errors import SturdisError

NotifyCallback = Callable[[Notice | ArchiveNotice], None]

RETRY_SECONDS = 5.0
"""Delay before retrying a member that failed to start."""

STARTUP_POLL_SECONDS = 0.1
"""Poll interval in seconds during startup, until all replicas are in sync."""

POLL_SECONDS = 0.5
"""Poll interval in seconds after startup."""


def up(request: UpRequest, notify: NotifyCallback) -> int:
    """Run a local Sentinel group until a signal stops it or the user's command exits.

    Returns:
        The command's exit status, or 0 without a command.

    Raises:
        UsageError: An option is only supported for a single server.
        SturdisError: `spec.topology`, `data.undecided`, or any error from
            `deploy/up/run.up`.
    """
    deployment.reject_single_server_options(request)
    deployment.require_command(request)
    notify = _make_thread_safe(notify)
    with signals.interrupt_on_signal(), ExitStack() as stack:
        site = GroupContext(groups.resolve_data_dir(request, stack), notify=notify, locks=stack)
        archive = None
        if request.archive is not None:
            from sturdis.deploy.up.sentinel.archiving import GroupArchive

            archive = GroupArchive(request, request.archive, site, notify)
        members_stack = stack.enter_context(ExitStack())
        group = groups.prepare(request, members_stack, site)
        publication = stack.enter_context(closing(MasterPublisher(request, archive)))
        if archive is not None:
            stack.callback(archive.close)  # close after the members, to capture their final writes
        stack.callback(signals.ignore)

        def elect(why: str) -> LocalSentinelGroup:
            members_stack.close()
            return groups.prepare(replace(request, promote=None), members_stack, site, why)

        with host.handle_stop_signals(site.events.put):
            return _GroupRunner(
                group=group,
                publication=publication,
                command=request.command,
                site=site,
                elect=elect,
            ).run()


def _make_thread_safe(notify: NotifyCallback) -> NotifyCallback:
    lock = threading.Lock()

    def notify_with_lock(notice: Notice | ArchiveNotice) -> None:
        with lock:
            notify(notice)

    return notify_with_lock


class _GroupRunner:
    """Runs a Sentinel deployment, calling `elect` to rebuild the group after stopping it."""

    def __init__(
        self,
        group: LocalSentinelGroup,
        publication: MasterPublisher,
        command: Sequence[str],
        site: GroupContext,
        elect: Callable[[str], LocalSentinelGroup],
    ) -> None:
        self._group = group
        self._monitor = FailoverMonitor(group)
        self._publication = publication
        self._site = site
        self._notify = site.notify
        self._elect = elect
        self._command = UserCommand(command, {})
        self._has_served = False
        self._command_running = False
        """Whether the user's command is running."""
        self._status: int | None = None
        """The exit code, or None until shutdown begins."""
        self._error: SturdisError | None = None
        self._election_reason = ""
        """The reason for a pending election, or empty if none is needed."""
        self._retries: dict[SupervisedMember, float] = {}
        """Monotonic time of the next retry for each member that failed to start."""

    def run(self) -> int:
        """Run the deployment until it is stopped, and return the exit status.

        Raises:
            SturdisError: No server is eligible to become master.
        """
        try:
            self._serve()
            while self._status is None:
                self._stop_all()
                if self._status is None:
                    self._group = self._elect(self._election_reason)
                    self._monitor = FailoverMonitor(self._group)
                    self._election_reason = ""
                    self._error = None
                    self._retries = {}
                    self._serve()
        finally:
            self._command.close()
            self._stop_all()
        if self._error is not None:
            raise self._error
        status = self._status or 0
        return 128 - status if status < 0 else status

    def _serve(self) -> None:
        """Start all members and run until shutdown or the next election.

        The command starts as soon as a failover is possible.
        """
        group = self._group
        monitor = self._monitor
        self._start([group.master])
        self._check_master()
        self._start([member for member in group.servers if member is not group.master])
        if self._should_continue:
            monitor.start()
        self._wait_until(monitor.is_replicated)
        if self._should_continue and (archive := self._publication.archive):
            archive.start(group, lambda: self._group.watch.master)
        self._start(group.sentinels)
        self._wait_until(monitor.has_sentinel_quorum)
        if not self._should_continue:
            return
        self._site.unloadable.clear()
        server_info = self._publication.publish(group, monitor.master)
        if self._has_served:
            self._notify(MasterPromoted(server_info.url, 0.0))
        else:
            self._has_served = True
            self._notify(ServerReady(server_info))
            self._start_command()
        self._wait_until(lambda: False, POLL_SECONDS)

    def _check_master(self) -> None:
        """Request a new election if the master lacks the expected data, before replicas sync."""
        name = self._group.master.name
        if self._should_continue and not self._monitor.has_elected_data(self._site.path / name):
            self._site.unloadable[name] = (
                "its files changed after it was elected and before it started"
            )
            self._election_reason = (
                f"{name} was elected master, but started without the expected data"
            )

    @property
    def _should_continue(self) -> bool:
        return self._status is None and not self._election_reason

    def _start(self, members: Sequence[SupervisedMember]) -> None:
        for member in members if self._should_continue else ():
            if member.problem:
                self._retries[member] = time.monotonic() + RETRY_SECONDS
            else:
                member.start()
        self._wait_until(lambda: all(member.is_ready or member.problem for member in members))

    def _start_command(self) -> None:
        if not self._command.words:
            return
        group = self._group
        master = self._monitor.master.at
        environ = deployment.build_command_env(master, group.password, group.addresses)
        self._command = UserCommand(self._command.words, environ)
        self._command.start(lambda status: group.events.put(CommandExited(status)))
        self._command_running = True

    def _stop_all(self) -> None:
        """Stop the sentinels first to prevent a failover, then the master, then the replicas."""
        group = self._group
        master = self._monitor.master
        group.stopping.set()
        if self._election_reason:
            for member in group.sentinels:
                member.request_stop()
            self._monitor.kill_unresponsive_servers()
        self._stop(group.sentinels)
        self._monitor.close()
        self._stop([master])
        self._stop([member for member in group.servers if member is not master])

    def _stop(self, members: Sequence[SupervisedMember]) -> None:
        for member in members:
            member.request_stop()
        while not all(member.is_over for member in members):
            match event := self._group.events.get():
                case MemberExited(member=over, error=error):
                    over.is_over = True
                    if not self._election_reason and not over.problem:
                        self._error = self._error or error
                case StopRequested() if self._status is not None or not self._election_reason:
                    for member in members:  # A second request kills them.
                        member.request_stop()
                case StopRequested() | CommandExited():
                    self._handle(event)

    def _wait_until(
        self, condition: Callable[[], bool], interval: float = STARTUP_POLL_SECONDS
    ) -> None:
        """Process events until the condition is met, an election is due, or the run ends."""
        while self._should_continue and not condition():
            try:
                self._handle(self._group.events.get(timeout=interval))
            except Empty:
                self._poll()

    def _handle(self, event: GroupEvent) -> None:
        match event:
            case StopRequested(signal=number) if self._command_running:
                self._command.forward_signal(number)
            case StopRequested(signal=number):
                self._status = -number if self._command.words else 0
            case CommandExited(status=status):
                self._command_running = False
                self._status = status
            case MemberExited(member=member, error=error):
                member.is_over = True
                self._handle_member_failure(member, error)
            case MemberReported(member=member, notice=ServerReady()):
                if member.problem:
                    self._notify(MemberNotice(member.name, Recovered()))
                member.is_ready = True
                member.problem = ""
            case MemberReported(member=member, notice=notice):
                self._report(member, notice)

    def _handle_member_failure(self, member: SupervisedMember, error: SturdisError | None) -> None:
        """Schedule a retry for a failed member, unless it is a master that never became ready."""
        if error is None:
            self._status = 0
            return
        if member is self._monitor.master and not member.is_ready:
            if error.code == "data.corrupt" and member.name not in self._site.unloadable:
                self._site.unloadable[member.name] = error.why
                self._election_reason = f"{member.name} cannot load its data"
            else:
                self._status = 0
                self._error = error
            return
        if member.problem != error.code:
            self._notify(MemberNotice(member.name, MemberFailed(error.code, error.what, error.why)))
        member.problem = error.code
        self._retries[member] = time.monotonic() + RETRY_SECONDS

    def _report(self, member: SupervisedMember, notice: Notice) -> None:
        is_master = member is self._monitor.master
        if is_master and isinstance(notice, ExitedUnexpectedly):
            self._monitor.record_master_exit()
        if isinstance(notice, LoadingNotice):
            if is_master:  # The replicas load the same data.
                self._notify(notice)
        elif not isinstance(notice, MasterPromoted | MasterElected | MemberNotice):
            self._notify(MemberNotice(member.name, notice))

    def _poll(self) -> None:
        """Publish the new master after a failover, and retry failed members.

        If the master is lost and the sentinels cannot replace it safely or in time, request an
        election: all members are stopped, and Sturdis chooses the master itself.
        """
        monitor = self._monitor
        monitor.allow_promotion()
        seconds = monitor.follow_failover()
        monitor.set_down_after()
        if seconds is not None and self._has_served:
            self._publication.publish(self._group, monitor.master)
            self._notify(MasterPromoted(monitor.master.at.url, seconds))
        self._election_reason = monitor.get_election_reason()
        for member, due in list(self._retries.items()):
            if time.monotonic() >= due and is_port_free(member):
                del self._retries[member]
                member.start()
