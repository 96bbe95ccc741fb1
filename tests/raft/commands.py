"""The script commands. Each `do_` method is a command, and its docstring gives its usage."""

from raftsql.raft import messages
from raftsql.raft.membership import InvalidMembershipChange
from raftsql.raft.ready import ProposalDropped
from tests.raft import formatting
from tests.raft.harness import Cluster, voters
from tests.raft.parsing import Options, change, ids, parse_message, pattern
from tests.raft.replica import Replica


class Commands:
    """Runs script commands on one cluster. Each command returns its lines of output."""

    def __init__(self) -> None:
        self.cluster = Cluster()
        self.sequences = False
        self.has_membership = False

    def run(self, line: str) -> list[str]:
        """Run one command, and return the events that it caused followed by its own output."""
        words = line.split()
        name, plain = words[0], [word for word in words[1:] if "=" not in word]
        options = dict(word.split("=", 1) for word in words[1:] if "=" in word)
        command = getattr(self, f"do_{name}", None)
        assert command is not None, f"unknown command: {name}"
        try:
            output = command(plain, options)
        except ProposalDropped as error:
            output = [f"rejected: {error}; leader={error.leader}"]
        except InvalidMembershipChange as error:
            output = [f"rejected: {error}"]
        events = _shortened(self.cluster.events)
        self.cluster.events.clear()
        return [*events, *(output or [])]

    # Starting nodes.

    def do_config(self, words: list[str], options: Options) -> None:
        """config SETTING=NUMBER… : set the configuration of nodes that start later"""
        self.cluster.settings.update({name: int(value) for name, value in options.items()})

    def do_members(self, words: list[str], options: Options) -> None:
        """members voters=1,2,3 [learners=4,5] [priority=2:1,3:5] : set the initial membership

        These learners are not promoted automatically.
        """
        pairs = [pair.split(":") for pair in options.get("priority", "").split(",") if pair]
        priority = {f"n{node}": int(value) for node, value in pairs}
        self.cluster.initial_membership = voters(
            *ids(options["voters"]), learners=ids(options.get("learners", "")), **priority
        )
        self.has_membership = True

    def do_node(self, words: list[str], options: Options) -> None:
        """node N… [log=1,1,2] [term=T] [vote=N] [base=I] [applied=I] : start nodes with this log

        `log` lists the term of each entry, starting at index 1. The first entry contains the
        initial membership, which is set by `members` or else by the first `node` command.
        """
        nodes = [int(word) for word in words]
        if not self.has_membership:
            self.cluster.initial_membership, self.has_membership = voters(*nodes), True
        applied = options.get("applied")
        for node in nodes:
            self.cluster.start(
                node,
                log=ids(options.get("log", "1")),
                term=int(options["term"]) if "term" in options else None,
                vote=int(options.get("vote", 0)),
                base=int(options.get("base", 0)),
                applied=None if applied is None else int(applied),
            )

    def do_join(self, words: list[str], options: Options) -> None:
        """join N… : start nodes with an empty log and no membership"""
        for word in words:
            self.cluster.start(int(word), log=())

    def do_random(self, words: list[str], options: Options) -> None:
        """random N NUMBER : set the random number of node N (default: 50 times its ID)"""
        self.cluster.random_values[int(words[0])] = int(words[1])

    # Time.

    def do_advance(self, words: list[str], options: Options) -> None:
        """advance MS [paused=N,…] : advance all clocks, without delivering messages"""
        self.cluster.advance(int(words[0]), paused=ids(options.get("paused", "")))

    def do_run(self, words: list[str], options: Options) -> None:
        """run MS [paused=N,…] : advance all clocks, delivering messages immediately"""
        paused = ids(options.get("paused", ""))
        self.cluster.advance(int(words[0]), stabilize=True, paused=paused)

    def do_tick(self, words: list[str], options: Options) -> None:
        """tick N MS : advance only the clock of node N, and tick that node once"""
        self.cluster.tick(int(words[0]), int(words[1]))

    def do_campaign(self, words: list[str], options: Options) -> None:
        """campaign N : advance time until node N campaigns, without ticking other nodes"""
        self.cluster.campaign(int(words[0]))

    def do_elect(self, words: list[str], options: Options) -> list[str]:
        """elect N : elect node N, and commit its first entry on all nodes"""
        node = int(words[0])
        self.cluster.elect(node)
        self.cluster.events.clear()
        return [f"n{node} leads term {self.cluster[node].term}"]

    # Messages.

    def do_message(self, words: list[str], options: Options) -> list[str]:
        """message A B KIND [term=T] [field=value]… [flag]… [cluster=C] : send B a message from A

        The message is delivered immediately, and the output is what B sends in response. Fields
        have the names that `inflight` prints.
        """
        source, target, kind, *flags = words
        held = self.cluster.network.in_flight
        self.cluster.network.in_flight = []
        message = parse_message(kind, options, flags)
        cluster = int(options.get("cluster", 7))
        self.cluster.message(int(source), int(target), message, cluster)
        sent = self.cluster.network.in_flight
        self.cluster.network.in_flight = held + sent
        return [formatting.envelope(item, sequences=self.sequences) for item in sent]

    def do_deliver(self, words: list[str], options: Options) -> list[str]:
        """deliver [from=N,…] [to=N,…] [kind=K,…] [count=N] : deliver matching messages"""
        count = int(options["count"]) if "count" in options else None
        return self._format(self.cluster.deliver(pattern(options), count))

    def do_stabilize(self, words: list[str], options: Options) -> None:
        """stabilize : deliver messages until none are in flight"""
        self.cluster.stabilize()

    def do_drop(self, words: list[str], options: Options) -> list[str]:
        """drop [from=N,…] [to=N,…] [kind=K,…] [count=N] : drop matching messages"""
        count = int(options["count"]) if "count" in options else None
        return self._format(self.cluster.network.take(pattern(options), count))

    def do_hold(self, words: list[str], options: Options) -> None:
        """hold [from=N,…] [to=N,…] [kind=K,…] : delay matching messages until `release`"""
        self.cluster.network.hold(pattern(options))

    def do_release(self, words: list[str], options: Options) -> None:
        """release [reverse] : put the held messages back in flight, optionally in reverse order"""
        self.cluster.network.release(reverse="reverse" in words)

    def do_duplicate(self, words: list[str], options: Options) -> None:
        """duplicate [from=N,…] [to=N,…] [kind=K,…] : duplicate matching messages"""
        in_flight = self.cluster.network.in_flight
        in_flight += [item for item in in_flight if pattern(options).matches(item)]

    def do_reorder(self, words: list[str], options: Options) -> None:
        """reorder [from=N,…] [to=N,…] [kind=K,…] : move matching messages to the end, reversed"""
        taken = self.cluster.network.take(pattern(options))
        self.cluster.network.in_flight += reversed(taken)

    def do_partition(self, words: list[str], options: Options) -> None:
        """partition A B [both] : drop all messages from A to B, or in `both` directions

        Use `-` for A or B to mean all other nodes.
        """
        all_nodes = sorted(self.cluster.replicas)
        sources = all_nodes if words[0] == "-" else ids(words[0])
        targets = all_nodes if words[1] == "-" else ids(words[1])
        for a in sources:
            for b in targets:
                if a != b:
                    self.cluster.network.partition(a, b)
                    if "both" in words:
                        self.cluster.network.partition(b, a)

    def do_heal(self, words: list[str], options: Options) -> None:
        """heal : remove all partitions"""
        self.cluster.network.heal()

    # Requests and reports.

    def do_propose(self, words: list[str], options: Options) -> None:
        """propose N [TEXT…] [count=N] [bytes=N] : propose a batch of commands on node N"""
        texts = words[1:] or ["x" * int(options.get("bytes", 1))] * int(options.get("count", 1))
        self.cluster.propose(int(words[0]), *texts)

    def do_change(self, words: list[str], options: Options) -> None:
        """change N KIND M [identity=…] [address=…] [priority=P] [manual] : change the membership

        Ask node N to `add`, `promote`, `demote`, `remove` or `update` node M. A learner that is
        added with `manual` is not promoted automatically.
        """
        requested = change(words[1], int(words[2]), options, manual="manual" in words)
        self.cluster.do(int(words[0]), lambda node: node.change(requested))

    def do_transfer(self, words: list[str], options: Options) -> None:
        """transfer N M : transfer leadership from node N to node M"""
        self.cluster.do(int(words[0]), lambda node: node.transfer_leadership(int(words[1])))

    def do_read(self, words: list[str], options: Options) -> None:
        """read N ID [lease] : start a read with this request ID on node N"""
        self.cluster.read(int(words[0]), int(words[1]), lease="lease" in words)

    def do_unreachable(self, words: list[str], options: Options) -> None:
        """unreachable N M : report to node N that its messages to M may be lost"""
        self.cluster.do(int(words[0]), lambda node: node.report_unreachable(int(words[1])))

    def do_exited(self, words: list[str], options: Options) -> None:
        """exited N M : report to node N that the process of M has exited"""
        replica = self.cluster.replicas[int(words[0])]
        self.cluster.do(
            replica.id, lambda raft: raft.report_process_exit(int(words[1]), replica.now)
        )

    # Snapshots.

    def do_compact(self, words: list[str], options: Options) -> None:
        """compact N INDEX : compact the log of node N up to and including INDEX"""
        self.cluster.compact(int(words[0]), int(words[1]))

    def do_snapshot(self, words: list[str], options: Options) -> None:
        """snapshot A B [fail|progress|done] : send a snapshot from leader A to node B

        With `fail`, `progress` or `done`, send nothing, and instead report to A that the transfer
        has failed, made progress or finished.
        """
        source, target = int(words[0]), int(words[1])
        now = self.cluster.replicas[source].now
        if "fail" in words:
            self.cluster.do(source, lambda node: node.report_snapshot(target))
        elif "progress" in words:
            self.cluster.do(source, lambda node: node.report_snapshot_progress(target, now))
        elif "done" in words:
            self.cluster.do(source, lambda node: node.report_snapshot(target))
        else:
            self.cluster.send_snapshot(source, target)

    def do_install(self, words: list[str], options: Options) -> None:
        """install N pause|finish|fail : pause snapshot installs, or end the paused one"""
        replica = self.cluster.replicas[int(words[0])]
        match words[1]:
            case "pause":
                replica.install_paused = True
            case "finish":
                replica.install_paused = False
                self.cluster.do(replica.id, replica.install)
            case "fail":
                replica.install_paused, replica.to_install = False, None
                self.cluster.do(replica.id, lambda node: node.install_failed())
            case other:
                raise AssertionError(f"expected pause, finish or fail: {other}")

    # Disks, applying, crashes.

    def do_disk(self, words: list[str], options: Options) -> None:
        """disk N pause|resume|sync : pause writes, resume them, or complete only the oldest"""
        node = int(words[0])
        match words[1]:
            case "pause":
                self.cluster.pause_disk(node)
            case "resume":
                self.cluster.resume_disk(node)
            case "sync":
                self.cluster.sync(node)
            case other:
                raise AssertionError(f"expected pause, resume or sync: {other}")

    def do_apply(self, words: list[str], options: Options) -> None:
        """apply N pause|resume : pause or resume applying committed entries"""
        replica = self.cluster.replicas[int(words[0])]
        replica.apply_paused = words[1] == "pause"
        if not replica.apply_paused:
            self.cluster.do(replica.id, replica.apply_all)

    def do_crash(self, words: list[str], options: Options) -> None:
        """crash N… : crash nodes, which lose their pending writes"""
        for word in words:
            self.cluster.crash(int(word))

    def do_restart(self, words: list[str], options: Options) -> None:
        """restart N… [applied=I] : restart nodes, optionally with the state machine at index I"""
        applied = options.get("applied")
        for word in words:
            self.cluster.restart(int(word), applied=None if applied is None else int(applied))

    # Inspection.

    def do_status(self, words: list[str], options: Options) -> list[str]:
        """status [N…] : print the role, term, vote, leader, indexes and log of these nodes"""
        return [line for item in self._chosen(words) for line in formatting.status(item)]

    def do_progress(self, words: list[str], options: Options) -> list[str]:
        """progress N : print leader N's replication progress for each peer"""
        return list(formatting.progress(self.cluster.replicas[int(words[0])]))

    def do_membership(self, words: list[str], options: Options) -> list[str]:
        """membership [N…] : print the current membership of these nodes"""
        return [formatting.members(item) for item in self._chosen(words)]

    def do_lease(self, words: list[str], options: Options) -> list[str]:
        """lease N : print whether node N has a valid lease, by its own clock"""
        replica = self.cluster.replicas[int(words[0])]
        replica.running.now = replica.now
        return ["valid" if replica.status.lease_valid else "none"]

    def do_inflight(self, words: list[str], options: Options) -> list[str]:
        """inflight [sequences] [from=N,…] [to=N,…] [kind=K,…] : print the messages in flight

        With `sequences`, sequence numbers are printed for the rest of the script.
        """
        self.sequences = self.sequences or "sequences" in words
        chosen = pattern(options)
        return self._format(
            [item for item in self.cluster.network.in_flight if chosen.matches(item)]
        ) or ["-"]

    def do_compare(self, words: list[str], options: Options) -> list[str]:
        """compare [N…] : print whether the logs and state machines of these nodes are equal"""
        chosen = self._chosen(words)
        logs = {formatting.format_log(item.running.log) for item in chosen}
        machines = {repr(item.machine.entries) for item in chosen}
        return [f"logs {_same(logs)}, states {_same(machines)}"]

    def _chosen(self, words: list[str]) -> list[Replica]:
        all_nodes = sorted(self.cluster.replicas)
        return [self.cluster.replicas[n] for n in map(int, words or all_nodes)]

    def _format(self, envelopes: list[messages.Envelope]) -> list[str]:
        return [formatting.envelope(item, sequences=self.sequences) for item in envelopes]


def _same(values: set[str]) -> str:
    return "equal" if len(values) == 1 else "differ"


def _shortened(events: list[str]) -> list[str]:
    """Remove all but the last commit event of each node."""
    last = {
        event.split()[0]: position for position, event in enumerate(events) if " commits " in event
    }
    return [e for at, e in enumerate(events) if " commits " not in e or last[e.split()[0]] == at]
