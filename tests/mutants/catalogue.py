"""The list of mutants, each of which reintroduces a known bug of consensus systems.

``bug`` is either the bug number that the consensus scripts are named after, or the guarantee that
the mutant violates. The letter of a guarantee gives its area: G for the core, D for the driver, E
for epochs, L for liveness, S for security and W for watches.
"""

import msgspec


class Mutant(msgspec.Struct, frozen=True):
    """A change to one function that introduces a bug."""

    bug: str
    name: str
    """A short description of the faulty behavior."""
    module: str
    find: str
    put: str
    killers: tuple[str, ...] = ()
    """The killers to try. By default, all consensus killers are tried, cheapest first."""


_C = "waypost._consensus.core."
_E = "waypost._consensus.epochs."

MUTANTS: tuple[Mutant, ...] = (
    # Commit and log
    Mutant(
        "1",
        "raft-commits-old-terms-by-counting",
        _C + "leader",
        "return index if index >= self._counts_from else 0",
        "return index",
    ),
    Mutant(
        "2",
        "stale-append-truncates-the-log",
        _C + "follower",
        "    if first_new > last:\n        return last\n",
        "    if first_new > last:\n        if last < log.last and last > state.commit:\n"
        "            log.truncate(last + 1)\n            state.journal.rewrite(last + 1)\n"
        "        return last\n",
        ("walk",),
    ),
    Mutant(
        "3",
        "merge-reads-a-compacted-entry",
        _C + "follower",
        "range(max(first, last_skipped + 1), after_last)",
        "range(first, after_last)",
        ("walk",),
    ),
    Mutant(
        "4",
        "raft-commits-unverified-entries",
        _C + "raft",
        "self._learn_commit(min(message.commit, follower.verified))",
        "self._learn_commit(min(message.commit, state.log.last))",
    ),
    Mutant(
        "4",
        "paxos-commits-unverified-entries",
        _C + "paxos",
        "self._learn_commit(min(message.commit, follower.verified))",
        "self._learn_commit(min(message.commit, state.log.last))",
    ),
    Mutant(
        "5",
        "commit-index-decreases",
        _C + "roles",
        "        if index <= state.commit:\n            return\n",
        "        if index == state.commit:\n            return\n",
    ),
    Mutant(
        "6",
        "acks-of-other-ballots-count",
        _C + "replicated",
        "if message.ballot == leader.ballot:\n            if leader.on_ack(src, message):",
        "if message.ok or message.ballot == leader.ballot:\n"
        "            if leader.on_ack(src, message):",
    ),
    Mutant(
        "6",
        "match-index-decreases",
        _C + "leader",
        "self.match = max(self.match, match)\n        window",
        "self.match = match\n        window",
    ),
    Mutant(
        "7",
        "half-is-a-majority",
        _C + "member_state",
        "return members // 2 + 1",
        "return (members + 1) // 2",
        ("walk",),
    ),
    Mutant(
        "7",
        "quorum-is-one-member-short",
        _C + "member_state",
        "return sorted(values, reverse=True)[quorum - 1]",
        "return sorted(values, reverse=True)[max(0, quorum - 2)]",
    ),
    Mutant(
        "8",
        "ack-before-fsync",
        _C + "follower",
        "return min(self.verified, self._state.durable) if self.is_synchronised else 0",
        "return self.verified if self.is_synchronised else 0",
    ),
    Mutant(
        "8",
        "leader-counts-its-unsynced-entries",
        _C + "leader",
        "matches.append(state.durable if state.journal.hard_state_is_durable else 0)",
        "matches.append(state.log.last)",
    ),
    Mutant(
        "9",
        "promise-before-fsync",
        _C + "journal",
        "awaited_seq = self.seq + 1 if self._is_due else self.seq",
        "awaited_seq = 0",
    ),
    Mutant(
        "10",
        "fsync-of-a-replaced-entry-counts",
        _C + "journal",
        "min(write.last, index - 1)",
        "write.last",
    ),
    Mutant(
        "12",
        "snapshot-keeps-a-conflicting-log",
        _C + "member_state",
        "        if has_last_entry:\n            if snap.index",
        "        if has_last_entry or snap.index <= log.last:\n            if snap.index",
    ),
    Mutant(
        "13",
        "older-snapshot-is-installed",
        _C + "member_state",
        "        if snap.index <= self.visible:\n            return False\n",
        "",
    ),
    Mutant(
        "16",
        "conflict-hint-ignores-terms",
        _C + "log",
        "return self.base + not_later_count",
        "return upto - 1",
    ),
    # Elections
    Mutant(
        "17",
        "raft-votes-twice-in-a-term",
        _C + "raft",
        "is_free = ballot.round > current_term or voted_for in (0, src)",
        "is_free = ballot.round >= current_term",
    ),
    Mutant(
        "17",
        "raft-append-clears-the-vote",
        _C + "raft",
        "if message.ballot.round > state.journal.promised.round:\n"
        "            state.journal.promise(message.ballot)",
        "if message.ballot.round > state.journal.promised.round:\n"
        "            state.journal.promised = "
        "Ballot(message.ballot.epoch, message.ballot.round, 0)",
    ),
    Mutant(
        "18",
        "duplicate-promise-counts-twice",
        _C + "roles",
        "self.promises.setdefault(src, promise)",
        "self.promises[src + 1_000_000 * len(self.promises)] = promise",
    ),
    Mutant(
        "18",
        "raft-votes-for-a-shorter-log",
        _C + "raft",
        "return (candidate.accepted, candidate.last) >= self._credentials()",
        "return True",
    ),
    Mutant(
        "18",
        "raft-compares-logs-by-length-only",
        _C + "raft",
        "return (candidate.accepted, candidate.last) >= self._credentials()",
        "return candidate.last >= self._credentials()[1]",
    ),
    Mutant(
        "19",
        "repeated-vote-request-is-refused",
        _C + "raft",
        "voted_for in (0, src)",
        "voted_for == 0",
    ),
    Mutant(
        "20",
        "higher-ballot-is-ignored-by-the-leader",
        _C + "replicated",
        "            self._state.note_ballot(message.ballot)\n"
        "            self._step_down(soon=True)",
        "            self._state.note_ballot(message.ballot)",
    ),
    Mutant(
        "22",
        "pre-votes-are-promises",
        _C + "raft",
        "        if message.pre:\n            self._state.send("
        "src, self._vote(ballot, pre=True, grants=grants))\n            return\n",
        "        if message.pre:\n            self._state.send("
        "src, self._vote(ballot, pre=True, grants=grants))\n",
    ),
    Mutant(
        "23",
        "leader-stickiness-blocks-a-transfer",
        _C + "raft",
        "not message.force and self._has_healthy_leader_besides(src)",
        "self._has_healthy_leader_besides(src)",
    ),
    Mutant(
        "24",
        "no-leader-stickiness",
        _C + "roles",
        "and state.now - follower.last_contact < state.election_timeout.limit",
        "and state.now - follower.last_contact < 0",
    ),
    Mutant(
        "25",
        "leader-without-a-majority-stays",
        _C + "leader",
        "if self._silence_since(self.last_contact) > state.election_timeout.limit * 3 // 2:",
        "if now < 0:",
    ),
    Mutant(
        "27",
        "promise-to-another-ballot-counts",
        _C + "roles",
        "return promise.ok and promise.ballot == self.ballot and promise.pre == self.is_pre",
        "return promise.ok",
    ),
    Mutant(
        "28",
        "candidate-requests-votes-before-fsync",
        _C + "roles",
        "                journal.hold(nid, message)",
        "                state.send(nid, message)",
    ),
    Mutant(
        "28",
        "candidate-counts-itself-before-the-fsync",
        _C + "roles",
        "own_vote = 1 if campaign.is_pre or state.journal.hard_state_is_durable else 0",
        "own_vote = 1",
    ),
    Mutant(
        "29",
        "paxos-does-not-trim-when-it-synchronises",
        _C + "paxos",
        "        self._trim(follower.verified)\n        self._state.journal.accept",
        "        self._state.journal.accept",
    ),
    Mutant(
        "29",
        "paxos-synchronises-before-the-base",
        _C + "paxos",
        "if not follower.is_synchronised and follower.verified >= inherited_last:",
        "if not follower.is_synchronised:",
    ),
    Mutant(
        "29",
        "paxos-acknowledges-before-it-is-synchronised",
        _C + "paxos",
        "follower.is_synchronised = state.journal.accepted == message.ballot",
        "follower.is_synchronised = True",
    ),
    Mutant(
        "29",
        "paxos-adopts-the-longest-log",
        _C + "paxos",
        "if (accepted, last) <= (message.accepted, message.last) or last < first:",
        "if last <= message.last or last < first:",
        ("walk",),
    ),
    Mutant(
        "29",
        "paxos-always-adopts-its-own-log",
        _C + "paxos",
        "if not promise.withheld and (promise.accepted, promise.last) > best:",
        "if False and (promise.accepted, promise.last) > best:",
    ),
    Mutant(
        "29",
        "paxos-withheld-promise-delays-election",
        _C + "paxos",
        "if not promise.withheld:",
        "if True:",
        ("scripts",),
    ),
    Mutant(
        "30",
        "leader-with-a-stalled-disk-stays",
        _C + "leader",
        "if stalled > 2 * election:",
        "if stalled > 2000 * election:",
    ),
    Mutant(
        "30",
        "slow-leader-resigns-although-no-disk-is-faster",
        _C + "leader",
        "if stalled > 2 * election:",
        "if stalled > 5 * election // 2:\n            return False\n        if False:",
        ("tests/system/simulator/test_slow_disks.py", "simulate"),
    ),
    Mutant(
        "30",
        "pre-vote-interrupts-a-slow-election",
        _C + "replicated",
        "if message.pre and self._election_timer.awaits_disks:",
        "if False:",
        ("tests/unit/consensus/core/test_slow_disks.py",),
    ),
    Mutant(
        "23",
        "slow-successor-deposes-the-leader-early",
        _C + "replicated",
        " or not self._is_storing_own_vote:",
        " or True:",
        ("tests/unit/consensus/core/test_slow_disks.py",),
    ),
    Mutant(
        "30",
        "late-promises-do-not-count",
        _C + "roles",
        "earlier.overdue if earlier.is_pre else earlier",
        "None",
        ("tests/unit/consensus/core/test_slow_disks.py",),
    ),
    Mutant(
        "30",
        "follower-storing-its-promise-counts-as-lost",
        _C + "leader",
        "if ack.round or ack.promising:",
        "if ack.round:",
        ("tests/unit/consensus/core/test_slow_disks.py",),
    ),
    Mutant(
        "31",
        "paused-node-campaigns-immediately",
        _C + "roles",
        "                self._election_timer.postpone_after_pause()",
        "                pass",
    ),
    # Reads
    Mutant(
        "33",
        "read-below-the-barrier",
        _C + "reads",
        "if not waiting or commit < barrier:",
        "if not waiting:",
    ),
    Mutant(
        "34",
        "earlier-round-confirms-a-read",
        _C + "reads",
        "_WaitingRead(self.newest + 1, requester, request_id, index)",
        "_WaitingRead(self.newest, requester, request_id, index)",
    ),
    Mutant(
        "34",
        "one-ack-confirms-a-read",
        _C + "leader",
        "round_ = reached(acked, state.quorum)",
        "round_ = reached(acked, 1)",
    ),
    Mutant(
        "36",
        "read-without-a-leader-is-forgotten",
        _C + "follower",
        "        else:\n            state.reads_failed.append(request_id)\n",
        "",
    ),
    Mutant(
        "37",
        "sealed-leader-lets-reads-wait",
        _C + "leader",
        "if state.sealed or len(self._rounds) >= state.settings.reads_max:",
        "if len(self._rounds) >= state.settings.reads_max:",
    ),
    Mutant(
        "37",
        "sealed-leader-serves-reads",
        _C + "leader",
        "        if state.sealed or len(self._rounds) >= state.settings.reads_max:\n"
        "            self._respond(requester, request_id, ok=False)\n"
        "        else:\n"
        "            self._rounds.read(requester, request_id, state.commit)\n"
        "\n"
        "    def serve_reads(self) -> None:\n"
        '        """Respond to the reads that a quorum has confirmed."""\n'
        "        if self._state.sealed:\n"
        "            self.fail_reads()\n"
        "            return\n",
        "        if len(self._rounds) >= state.settings.reads_max:\n"
        "            self._respond(requester, request_id, ok=False)\n"
        "        else:\n"
        "            self._rounds.read(requester, request_id, state.commit)\n"
        "\n"
        "    def serve_reads(self) -> None:\n"
        '        """Respond to the reads that a quorum has confirmed."""\n',
    ),
    # Disks
    Mutant(
        "33",
        "read-at-the-commit-index-of-a-new-leader",
        _C + "reads",
        "confirmed.append((read.requester, read.request_id, max(read.index, barrier)))",
        "confirmed.append((read.requester, read.request_id, read.index))",
    ),
    Mutant(
        "34",
        "read-request-numbers-restart-at-zero",
        _C + "follower",
        "self.pending_reads = FollowerReads(int(state.random() * (1 << 52)))",
        "self.pending_reads = FollowerReads(0)",
        ("tests/unit/consensus/core/test_reads.py", "walk"),
    ),
    Mutant(
        "37",
        "leader-serves-reads-without-a-round",
        _C + "leader",
        "            self._rounds.read(requester, request_id, state.commit)",
        "            self._respond(requester, request_id, ok=True, index=state.commit)",
    ),
    Mutant(
        "38",
        "timestamp-from-before-a-restart-is-used",
        _C + "member_state",
        "return timestamp if self._started <= timestamp <= self.now else 0",
        "return timestamp",
        ("walk",),
    ),
    Mutant(
        "50",
        "recovery-ends-after-one-response",
        _C + "repair",
        "if len(self._responses) < len(self._state.peers):",
        "if not self._responses:",
    ),
    Mutant(
        "G1",
        "ack-before-its-promise-is-durable",
        _C + "follower",
        "is_promise_pending = not journal.hard_state_is_durable",
        "is_promise_pending = False",
    ),
    Mutant(
        "47",
        "suspect-disk-votes",
        _C + "replicated",
        "if state.journal.suspect:\n            return",
        "if False:\n            return",
    ),
    Mutant(
        "47",
        "suspect-disk-acknowledges",
        _C + "follower",
        "is_voter = not journal.suspect",
        "is_voter = True",
    ),
    Mutant(
        "50",
        "log-shorter-than-its-commit-is-trusted",
        _C + "member_state",
        "            self.journal.mark_suspect()\n",
        "            pass\n",
    ),
    Mutant(
        "52",
        "corrupt-entry-is-acknowledged",
        _C + "member_state",
        "min(self.journal.durable, self.log.first_fault - 1, ",
        "min(self.journal.durable, ",
    ),
    # Clients
    Mutant(
        "58",
        "deposed-leader-reports-proposals-as-lost",
        _C + "pending_proposals",
        '[Done(orphan.request_id, "unknown", 0, leader) for orphan in self._orphans]',
        '[Done(orphan.request_id, "lost", 0, leader) for orphan in self._orphans]',
    ),
    Mutant(
        "59",
        "refusal-lowers-the-match-index",
        _C + "leader",
        "peer.match = max(peer.match, rejection.match)",
        "peer.match = rejection.match",
    ),
    Mutant(
        "57",
        "retried-write-is-applied-twice",
        "waypost._server.catalog.deduplication",
        "if saved is not None:",
        "if False:",
        ("tests/unit/server/catalog/test_deduplication.py",),
    ),
    # Timeouts
    Mutant(
        "31",
        "ended-leader-is-awaited",
        _C + "roles",
        "if self._leader is not None or follower.leader != nid:",
        "if True:",
    ),
    Mutant(
        "31",
        "pauses-do-not-extend-the-timeout",
        _C + "election_timeout",
        "PAUSE_FACTOR * worst",
        "0",
    ),
    # The core interface, and the handover between epochs
    Mutant(
        "G8",
        "uncommitted-bytes-are-unlimited",
        _C + "replicated",
        "and proposals.uncommitted_bytes + size > state.settings.uncommitted_bytes_max",
        "and proposals.uncommitted_bytes + size < 0",
    ),
    Mutant(
        "G9",
        "core-delivers-entries-after-the-seal",
        _C + "member_state",
        "return min(self.commit, log.seal or FOREVER, log.first_fault - 1)",
        "return min(self.commit, log.first_fault - 1)",
    ),
    Mutant(
        "G9",
        "snapshot-over-a-damaged-seal-reopens-the-epoch",
        _C + "log",
        "self.seal = snap.index",
        "pass",
    ),
    Mutant(
        "E4",
        "entries-after-the-seal-are-applied",
        _E + "learner_log",
        "            return position + 1\n",
        "            return len(entries)\n",
        ("tests/unit/consensus/epochs/test_handover.py",),
    ),
    Mutant(
        "E7",
        "epoch-starts-without-checking-the-seal",
        _E + "learner_log",
        "return self.entries[last - self.snap.index - 1].ballot == epoch.seal_ballot",
        "return True",
        ("tests/unit/consensus/epochs/test_handover.py",),
    ),
    Mutant(
        "E7",
        "epoch-starts-without-its-tail",
        _E + "learner_log",
        "        if last > self.last or any(index <= last for index in self._faulty):\n"
        "            return False\n",
        "        if last > self.last:\n            return True\n",
        ("tests/unit/consensus/epochs/test_handover.py",),
    ),
    Mutant(
        "E8",
        "epoch-sends-before-its-start-is-durable",
        _E + "handover",
        "        self._outbox.close_gate()\n",
        "",
        ("tests/unit/consensus/epochs/test_handover.py",),
    ),
    Mutant(
        "E9",
        "first-leader-leads-again-after-a-restart",
        _E + "handover",
        "self._log.start_core(epoch, boot, may_lead_first=False)",
        "self._log.start_core(epoch, boot, may_lead_first=True)",
        ("member",),
    ),
    Mutant(
        "E9",
        "others-may-be-elected-in-the-first-ballot",
        _C + "member_state",
        "        self.journal = Journal(self.log, _in_epoch(boot.hard, epoch))\n",
        "        hard = _in_epoch(boot.hard, epoch)\n"
        "        if me != epoch.first_leader and hard.promised == epoch.first_ballot:\n"
        "            hard = HardState(hard.accepted, hard.accepted, hard.commit, hard.suspect)\n"
        "        self.journal = Journal(self.log, hard)\n",
    ),
    Mutant(
        "E11",
        "new-epoch-is-not-announced",
        _E + "member",
        "            self._exchange.announcement.start(self._now)\n",
        "            pass\n",
        ("tests/unit/consensus/epochs/test_handover.py",),
    ),
    Mutant(
        "E12",
        "epoch-is-released-before-its-first-commit",
        _E + "local_log",
        "if self.delivered >= epoch.first or epoch.first == 1:",
        "if True:",
        ("member",),
    ),
    Mutant(
        "E2",
        "epoch-forgets-earlier-members",
        _C + "epoch",
        "sources=epoch.members,",
        "sources={},",
        ("tests/unit/consensus/epochs/test_handover.py",),
    ),
    Mutant(
        "E6",
        "messages-of-another-epoch-are-accepted",
        _C + "replicated",
        "if message.ballot.epoch != state.epoch or src not in state.peers:",
        "if src not in state.peers:",
        ("tests/unit/consensus/core/test_cores.py",),
    ),
    Mutant(
        "E10",
        "non-member-is-counted",
        _C + "replicated",
        "if message.ballot.epoch != state.epoch or src not in state.peers:",
        "if message.ballot.epoch != state.epoch:",
        ("tests/unit/consensus/core/test_cores.py",),
    ),
    Mutant(
        "L1",
        "attachment-is-compared-with-the-revision",
        "waypost._server.registry.sessions.liveness",
        "        self._reconciler.reconcile_changed(",
        "        self.sessions._unchecked = [\n"
        "            each for each in self.sessions._unchecked\n"
        "            if each not in self.sessions._held\n"
        "            or self.sessions._held[each].attachment <= catalog.revision\n"
        "        ]\n"
        "        self._reconciler.reconcile_changed(",
        ("tests/unit/server/api/native/test_sessions.py", "simulate"),
    ),
    # The driver, and writes forwarded by followers
    Mutant(
        "D5",
        "entries-overtake-a-loading-snapshot",
        "waypost._consensus.driver",
        "if step.restore is not None or self._loading is not None:",
        "if step.restore is not None:",
        ("tests/unit/consensus/test_driver.py",),
    ),
    Mutant(
        "D5",
        "reads-complete-before-entries-are-applied",
        "waypost._consensus.driver",
        "        if step.entries:\n            try:\n",
        "        for request_id, _ in step.reads:\n"
        "            self._machine.caught_up(request_id)\n"
        "        if step.entries:\n            try:\n",
        ("simulate",),
    ),
    Mutant(
        "35",
        "snapshot-is-fresh-before-it-is-loaded",
        _C + "member_state",
        "        self.applied = snap.index\n",
        "        self.applied = snap.index\n        self.freshness.applied(snap.index)\n",
        ("tests/unit/consensus/core/test_reads.py", "simulate"),
    ),
    Mutant(
        "G4",
        "response-to-an-earlier-process-is-accepted",
        "waypost._server.registry.writes.forwarding",
        "self._last_request_id = clock()",
        "self._last_request_id = 0",
        ("tests/unit/server/registry/test_write_forwarding.py",),
    ),
    Mutant(
        "58",
        "writes-sent-to-a-lost-leader-are-forgotten",
        "waypost._server.registry.writes.forwarding",
        "del self._sent[request_id]\n                self._repeat_or_fail(sent)\n\n    def ",
        "del self._sent[request_id]\n\n    def ",
        ("simulate",),
    ),
    Mutant(
        "D3",
        "wal-skips-fsync",
        "waypost._consensus.storage.wal",
        "            if sync:\n                segments.sync()\n",
        "            if sync and False:\n                segments.sync()\n",
        ("tests/unit/consensus/storage/test_wal.py",),
    ),
    # Security
    Mutant(
        "S1",
        "secret-authenticates-as-any-member",
        "waypost._server.catalog.tables.trust",
        'if self.key_of(nid, members) not in (b"", key):',
        "if False:",
        ("simulate",),
    ),
    Mutant(
        "S2",
        "invite-is-reusable",
        "waypost._server.catalog.tables.trust",
        'elif invite.node_key not in (b"", command.node_key):',
        "elif False:",
        ("simulate",),
    ),
    Mutant(
        "S3",
        "identity-generation-is-not-checked-on-apply",
        "waypost._server.catalog.tables.identities",
        "if (identity and identity.generation == acts_for.generation) or name == OPERATOR:",
        "if True:",
        ("simulate",),
    ),
    Mutant(
        "S4",
        "origins-are-shared-between-identities",
        "waypost._server.registry.auth.principals",
        '"{acts_for.name}/{client}',
        '"{client}',
        ("simulate",),
    ),
    Mutant(
        "S5",
        "session-owner-is-not-checked",
        "waypost._server.catalog.access.permissions",
        'if not session.startswith(session_of(identity.name, "")):',
        "if False:",
        ("simulate",),
    ),
    # Restarts
    Mutant(
        "D7",
        "applied-index-is-not-stored",
        "waypost._consensus.driver",
        "self._environment.note_applied(self.applied)",
        "pass",
        ("simulate",),
    ),
    Mutant(
        "50",
        "restored-follower-does-not-notice-its-loss",
        _C + "roles",
        "if has_lost_entries and not self._is_damaged:",
        "if False:",
        ("scripts",),
    ),
    Mutant(
        "L2",
        "silent-providers-are-evicted-together",
        "waypost._server.catalog.eviction",
        "return heard >= silent",
        "return True",
        ("simulate",),
    ),
    Mutant(
        "L2",
        "providers-of-a-lost-node-are-evicted-together",
        "waypost._server.registry.sessions.lost_nodes",
        "self._build_report(session, attachment, silent_ms)",
        "Expire(session, attachment)",
        ("simulate",),
    ),
    # Watches
    Mutant(
        "W1",
        "watch-repeats-changes",
        "waypost._server.registry.reads.watches",
        "if watcher.sent < first:",
        "if True:",
        ("simulate",),
    ),
    Mutant(
        "W2",
        "slow-watch-skips-changes",
        "waypost._server.registry.reads.watches",
        "if watcher.is_lagging or watcher.reader.is_slow:\n            watcher.is_lagging = True",
        "if watcher.is_lagging or watcher.reader.is_slow:\n            pass",
        ("simulate",),
    ),
    Mutant(
        "W3",
        "watch-catches-up-out-of-order",
        "waypost._server.registry.reads.watches",
        "latest.pop(key, None)",
        "pass",
        ("simulate",),
    ),
)
