import CRDT
import Gossip
import JSON

/// Replays missed events to clients that resume from a cursor. `docs/reference/events.md#cursors` has the rules.
extension Engine {
    /// The maximum number of bytes that a replay sends before it waits for the client to drain its output.
    private static let resumeBytes = 256 << 10

    /// Starts a replay from a cursor. A nil cursor requests all retained events, and has no gaps.
    mutating func begin(_ seen: CompactVector?, now: Instant) throws(NodeError) -> Resume {
        guard allows(.read) else { throw .catchingUp }
        counters.resumes += 1
        // Right after this node's start, refuse a cursor that names an unknown log instead of reporting that log as
        // lost. It may belong to a peer that this node has not found yet.
        if now < settledAt, let seen, !unknownLogs(seen).isEmpty { throw .catchingUp }
        let log = cluster.log
        let covered = log.known(of: seen ?? CompactVector())
        let first = log.firstMissing(from: covered)
        var resume = Resume(seen: seen ?? CompactVector(), since: now, covered: covered, first: first, through: first)
        resume.reported = EntrySet(log.gaps(behind: covered))
        if history.archive != nil, !resume.reported.isEmpty {
            guard let lost = lostEntries(after: covered) else { throw .catchingUp }
            (resume.reported, resume.needsArchive) = (lost, true)
        }
        if seen != nil { resume.gaps = Resume.Gap.list(resume.reported) }
        // A node without other members has no peers to poll.
        if cluster.membership.presentCount == 1 { resume.lost = seeminglyLost(resume, now: now) }
        if !resume.gaps.isEmpty || !resume.lost.isEmpty { counters.gaps += 1 }
        return resume
    }

    /// The logs in a cursor from which this node has no entry, and that belong to no member of the roster.
    private func unknownLogs(_ seen: CompactVector) -> [CompactVector.Entry] {
        let known = cluster.log.everKnown
        let unnamed = seen.missing(from: known).entries.filter { !$0.isNamed(in: known) }
        let logs = unnamed.isEmpty ? [] : cluster.replication.logs(of: cluster.roster.members)
        return unnamed.filter { !logs.contains(where: $0.matches) }
    }

    /// The logs in a client's cursor that no peer has reported, except those in `resume.lost`. They seem to have been
    /// lost with the only nodes that had them. Empty while a member is away or the cluster has not been found, because
    /// the logs may still exist there.
    private func seeminglyLost(_ resume: Resume, now: Instant) -> [CompactVector.Entry] {
        let unknown = unknownLogs(resume.seen).filter { !resume.lost.contains($0) }
        // A silent seed may be a member that this node has not met yet. It may also be the address of a former member, so
        // wait for it only until the replay's timeout.
        guard !unknown.isEmpty, cluster.membership.hasMetSeeds || hasWaited(resume, now: now) else { return [] }
        let peers = peerKnowledge(now: now)
        return unknown.filter { peers.isUnknownEverywhere(of: $0) }
    }

    /// Notifies a client of lost logs, once every linked peer has confirmed that it does not have them. The peers' last
    /// reports are not enough, because they may be older than the client's cursor, or than a peer's recovery. For the same
    /// reason, a client whose cursor is beyond the end of a known log joins its channel only after a poll.
    private mutating func sendLost(_ session: SessionID, _ resume: inout Resume, _ reaction: inout Reaction) {
        let (lost, now) = (seeminglyLost(resume, now: reaction.now), reaction.now)
        let seemsLost =
            !lost.isEmpty || !resume.seen.missing(from: cluster.log.everKnown).isEmpty && !isAhead(resume, now: now)
        resume.seemsLostSince = seemsLost ? resume.seemsLostSince ?? now : nil
        guard let since = resume.seemsLostSince, confirmLoss(since: since, &reaction) else { return }
        resume.seemsLostSince = nil
        guard !lost.isEmpty else { return }
        resume.lost += lost
        counters.gaps += 1
        sendResumed(session, gaps: [], lost: lost, &reaction)
    }

    /// The time by which a newly started node and its cluster should have found each other.
    package var settledAt: Instant { startedAt.advanced(milliseconds: settlingMs) }
    var settlingMs: UInt64 { settings.profile.dialIntervalMs * 3 / 2 }

    /// Sends `resumed`, the first frame of a replay.
    mutating func sendResumed(_ session: SessionID, _ reaction: inout Reaction) {
        guard let resume = sessions[session]?.resume else { return }
        sendResumed(session, gaps: resume.gaps, lost: resume.lost, &reaction)
    }

    mutating func sendResumed(
        _ session: SessionID, gaps: [Resume.Gap], lost: [CompactVector.Entry], _ reaction: inout Reaction
    ) {
        send("resumed", to: session, ref: nil, &reaction) { out in
            out.append(constant: ",\"recovered\":")
            out.append(contentsOf: (gaps.isEmpty && lost.isEmpty ? "true" : "false").utf8)
            out.append(constant: ",\"gaps\":[")
            for (i, gap) in gaps.enumerated() {
                out.append(constant: i == 0 ? "{\"replica\":\"" : ",{\"replica\":\"")
                out.append(hex: gap.replica.rawValue, digits: 16)
                out.append(constant: "\",\"from\":")
                out.append(json: gap.from)
                out.append(constant: ",\"to\":")
                out.append(json: gap.to)
                out.append(UInt8(ascii: "}"))
            }
            // The end of a lost log is unknown.
            let rest = lost.map { "{\"replica\":\"\($0.digits)\",\"from\":\($0.sequence + 1),\"to\":null}" }
            if !gaps.isEmpty, !rest.isEmpty { out.append(UInt8(ascii: ",")) }
            out += rest.joined(separator: ",").utf8
            out.append(UInt8(ascii: "]"))
        }
    }

    /// Serves resuming clients round-robin, within the budget of this event loop iteration. Clients that subscribe to
    /// private events are left to the service that delivers those, which calls `nextMissed`.
    mutating func advanceResumes(_ reaction: inout Reaction) {
        if fanOut.resuming.turn != reaction.now { fanOut.resuming = (reaction.now, meter.slice()) }
        for _ in 0..<sessions.readyToResume.count {
            guard !meter.isOver(fanOut.resuming.slice) else {
                return fanOut.wake = reaction.now.advanced(milliseconds: 1)
            }
            guard let session = sessions.readyToResume.popFirst(), let state = sessions[session],
                let resume = state.resume, !resume.isWaiting
            else { continue }
            guard state.filters?.contains(where: \.kind.isForMembers) ?? false else {
                _ = nextMissed(session, &reaction)
                continue
            }
            // Charge the work budget with an estimate now, because the chat service performs this replay only after the
            // loop has ended.
            let events = index.end - resume.next
            meter.charge(steps: min(Meter.backgroundStepsPerTurn, events * (64 + (state.filters?.count ?? 0))))
            notifications.occurrences.append(.resuming(session))
        }
    }

    /// Sends a client more of its missed events. Once it has caught up, it joins the channel of its subscription.
    mutating func nextMissed(_ session: SessionID, _ reaction: inout Reaction) -> ResumeStep {
        guard let state = sessions[session], var resume = state.resume, !resume.isWaiting else { return .done }
        let filters = (state.filters ?? [.everySEMPEvent]).map { $0 }
        // This node may have learned of more of the cursor's logs since the last call.
        resume.covered.merge(cluster.log.known(of: resume.seen))
        if history.archive == nil {
            if resume.needsArchive || resume.next < cluster.log.start { sendDropped(session, &resume, &reaction) }
        } else if resume.lost.isEmpty, resume.needsArchive, isAhead(resume, now: reaction.now),
            mayLackRetirement(resume, now: reaction.now)
        {
            sendLost(session, &resume, &reaction)
            return awaitRetirement(resume, of: session, &reaction)
        } else if let step = replayArchive(session, &resume, filters, &reaction) {
            _ = suspend(resume, of: session)
            return step
        }
        sendLost(session, &resume, &reaction)
        if resume.lost.isEmpty, isAhead(resume, now: reaction.now), mayLackRetirement(resume, now: reaction.now) {
            return awaitRetirement(resume, of: session, &reaction)
        }
        while resume.at < resume.positions.count || resume.through < index.end {
            guard resume.at < resume.positions.count else {
                let from = resume.through
                resume.positions = index.positions(from: from, wanting: filters.filter { !$0.kind.isForMembers })
                (resume.at, resume.through) = (0, index.end)
                meter.charge(steps: filters.count + resume.positions.count)
                guard filters.contains(where: \.kind.isForMembers) else { continue }
                sessions.setResume(session, resume)
                return .needsPositions(from: from)
            }
            // Limit the steps as well as the bytes, because events that the filters reject also cost work.
            guard resume.sentBytes < Self.resumeBytes, resume.steps < Meter.backgroundStepsPerTurn else {
                resume.isWaiting = true
                reaction.effects.append(.notify(session))
                return suspend(resume, of: session)
            }
            let position = resume.positions[resume.at]
            resume.at += 1
            guard holds(position), cluster.log.isServed(position) else { continue }
            let steps =
                16 + filters.count + resume.seen.entries.count + Int(cluster.log.record(at: position).length) / 8
            resume.steps += steps
            meter.charge(steps: steps)
            guard !index.kind(at: position).isForMembers else {
                sessions.setResume(session, resume)
                return .show(position: position)
            }
            let start = reaction.bytes.count
            show(position, to: session, state, resume, filters, &reaction)
            resume.sentBytes += reaction.bytes.count - start
        }
        // A client that is ahead of this node stays off its channel, or it would receive events that it has already
        // seen.
        guard fanOut.stoppedAt == nil, resume.seemsLostSince == nil, !isAhead(resume, now: reaction.now) else {
            return suspend(resume, of: session)
        }
        sessions.setResume(session, nil)
        sessions.setChannel(session, into: &reaction.effects)
        return .done
    }

    /// Whether the replay must wait because this node may not know yet that a log was retired.
    ///
    /// Cursors omit retired logs, so such a log would look new to the client and be sent again. A node records the
    /// retirement of a log in one of its later logs. The cursor therefore names a log that is unknown here, and covers
    /// no known log of that writer. The wait ends once this node has caught up and the writer cannot have a later log.
    private func mayLackRetirement(_ resume: Resume, now: Instant) -> Bool {
        if settings.epoch == 1, cluster.replication.isJoining { return true }
        let (log, known) = (cluster.log, cluster.log.everKnown)
        guard resume.seen.entries.contains(where: { !$0.isNamed(in: known) }) else { return false }
        let seen = Set(resume.covered.entries.map { log.node(of: $0.replica) } + [settings.replica])
        let writers = log.vector.entries.map { log.node(of: $0.replica) }.filter { !seen.contains($0) }
        guard !writers.isEmpty else { return false }
        let peers = peerKnowledge(now: now)
        guard !peers.isBehind else { return true }
        return writers.contains { writer in
            guard let member = cluster.membership.member(writer), member.isPresent else {
                return !cluster.membership.isComplete || awayMembers.contains { $0.replica == writer }
            }
            return member.incarnation.epoch > 1 && cluster.replication.vector(of: writer) == nil
                && !peers.haveAllReported
        }
    }

    /// Suspends a replay while `mayLackRetirement`. The client gets no events meanwhile, and an absence can last for ever.
    /// So after the replay's timeout, the client is sent away with the reason, and keeps its cursor.
    private mutating func awaitRetirement(
        _ resume: Resume, of session: SessionID, _ reaction: inout Reaction
    ) -> ResumeStep {
        guard hasWaited(resume, now: reaction.now), !awayMembers.isEmpty else {
            return suspend(resume, of: session)
        }
        let reason =
            "this cursor needs entries of an absent member; resume at another node, or run `hypha member remove`"
        end(session, code: 1_012, reason, &reaction)
        return .done
    }

    /// Saves the progress of a replay that has to wait.
    private mutating func suspend(_ resume: Resume, of session: SessionID) -> ResumeStep {
        var resume = resume
        if !resume.needsArchive {
            resume.covered.merge(cluster.log.expanded(cluster.log.seen(through: resume.next - 1)))
        }
        sessions.setResume(session, resume)
        return .done
    }

    /// Sends an event unless the client has seen it or another copy of it.
    private mutating func show(
        _ position: Int, to session: SessionID, _ state: Sessions.Session, _ resume: Resume, _ filters: [Filter],
        _ reaction: inout Reaction
    ) {
        let log = cluster.log
        guard !resume.covers(position, log) else { return }
        let start = reaction.bytes.count
        EventFrame.open(state.form, resume.cursorText(log), into: &reaction.bytes)
        let from = reaction.bytes.count
        log.read(position) { entry in
            reaction.bytes.append(copying: entry.extracting((index.jsonOffset(at: position) ?? 0)..<entry.byteCount))
        }
        guard
            isWanted(
                reaction.bytes.span.bytes.extracting(from..<reaction.bytes.count), position, resume, filters, state)
        else { return reaction.bytes.removeLast(reaction.bytes.count - start) }
        EventFrame.close(
            state.form, from: start, cursor: state.wantsCursors ? resume.cursorText(log) : nil, into: &reaction.bytes)
        let frame = start..<reaction.bytes.count
        counters.replayed += 1
        reaction.effects.append(.send(session, frame))
    }

    /// Whether an event matches a filter, is readable, and is not a copy of one that the client has seen.
    private func isWanted(
        _ json: RawSpan, _ position: Int, _ resume: Resume, _ filters: [Filter], _ session: Sessions.Session
    ) -> Bool {
        var fields = PayloadFingerprints()
        guard let view = EventView(json), filters.contains(where: { $0.matches(view, json, &fields) }),
            mayRead(view, json, for: session.caller)
        else { return false }
        return !hasSeenCopy(ofEventAt: position, resume)
    }

    /// Whether a resuming client has seen another copy of an event, or was just sent one.
    func hasSeenCopy(ofEventAt position: Int, _ resume: Resume) -> Bool {
        guard let key = index.key(at: position) else { return false }
        if resume.duplicates.contains(entryName(at: position)) { return true }
        return index.positions(of: key).contains { isKnown($0, besides: position, resume) }
    }

    /// Whether `copy` differs from `position`, and a resuming client has seen it or was just sent it.
    private func isKnown(_ copy: Int, besides position: Int, _ resume: Resume) -> Bool {
        guard copy != position else { return false }
        return resume.covers(copy, cluster.log)
            || copy < position && copy >= resume.first && cluster.log.holds(copy)
    }

    /// Skips and reports the entries that retention dropped during the replay.
    private mutating func sendDropped(_ session: SessionID, _ resume: inout Resume, _ reaction: inout Reaction) {
        let log = cluster.log
        while resume.at < resume.positions.count, resume.positions[resume.at] < log.start { resume.at += 1 }
        resume.through = max(resume.through, log.start)
        (resume.needsArchive, resume.replay) = (false, nil)
        let gaps = log.gaps(behind: resume.covered).map { Resume.Gap(replica: $0, from: $1, to: $2) }
        guard !gaps.isEmpty else { return }
        resume.gaps = gaps
        counters.gaps += 1
        sessions.setResume(session, resume)
        sendResumed(session, gaps: gaps, lost: [], &reaction)
    }

    /// Whether a client's cursor covers entries that this node lacks but may still receive, from a peer or from a
    /// member that is unreachable now. While this holds, the client's cursors keep its position in those logs.
    ///
    /// No timer ends the wait for a member of the roster (`PeerKnowledge.haveLost`). The timeout (`hasWaited`) only adds
    /// to it, for the logs of nodes that this node has not met yet.
    private func isAhead(_ resume: Resume, now: Instant) -> Bool {
        let missing = resume.seen.missing(from: cluster.log.everKnown)
        guard !missing.isEmpty else { return false }
        if !hasWaited(resume, now: now) { return true }
        let (known, logs) = (peerKnowledge(now: now), cluster.replication.logs(of: cluster.membership.members))
        return missing.entries.contains { !known.haveLost($0) || logs.contains(where: $0.matches) }
    }

    private func hasWaited(_ resume: Resume, now: Instant) -> Bool {
        let waitMs = settings.limits.forgetVolatileAfterMs / (settings.profile == .lan ? 1 : 10)
        return now.milliseconds(since: resume.since) >= waitMs
    }
}
