import CRDT
import Gossip
import JSON

/// Replays missed events to clients that resume from a cursor. `docs/reference/events.md#cursors` has the rules.
///
/// The state of a replay is the `Resume` of its session.
enum Replays {
    /// The maximum number of bytes that a replay sends before it waits for the client to drain its output.
    private static let resumeBytes = 256 << 10

    /// Starts a replay from a cursor. A nil cursor requests all retained events, and has no gaps.
    static func begin(_ seen: CompactVector?, now: Instant, _ history: History, _ kernel: inout Kernel)
        throws(NodeError) -> Resume
    {
        guard kernel.allows(.read) else { throw .catchingUp }
        kernel.counters.resumes += 1
        // Right after this node's start, refuse a cursor that names an unknown log instead of reporting that log as
        // lost. It may belong to a peer that this node has not found yet.
        if now < kernel.settledAt, let seen, !unknownLogs(seen, kernel).isEmpty { throw .catchingUp }
        let log = kernel.cluster.log
        let covered = log.known(of: seen ?? CompactVector())
        let first = log.firstMissing(from: covered)
        var resume = Resume(seen: seen ?? CompactVector(), since: now, covered: covered, first: first, through: first)
        resume.reported = EntrySet(log.gaps(behind: covered))
        if history.archive != nil, !resume.reported.isEmpty {
            guard let lost = history.lostEntries(after: covered, kernel) else { throw .catchingUp }
            (resume.reported, resume.needsArchive) = (lost, true)
        }
        if seen != nil { resume.gaps = Resume.Gap.list(resume.reported) }
        // A node without other members has no peers to poll.
        if kernel.cluster.membership.presentCount == 1 { resume.lost = seeminglyLost(resume, now: now, kernel) }
        if !resume.gaps.isEmpty || !resume.lost.isEmpty { kernel.counters.gaps += 1 }
        return resume
    }

    /// The logs in a cursor from which this node has no entry, and that belong to no member of the roster.
    private static func unknownLogs(_ seen: CompactVector, _ kernel: borrowing Kernel) -> [CompactVector.Entry] {
        let known = kernel.cluster.log.everKnown
        let unnamed = seen.missing(from: known).entries.filter { !$0.isNamed(in: known) }
        let logs = unnamed.isEmpty ? [] : kernel.cluster.replication.logs(of: kernel.cluster.roster.members)
        return unnamed.filter { !logs.contains(where: $0.matches) }
    }

    /// The logs in a client's cursor that no peer has reported, except those in `resume.lost`. They seem to have been
    /// lost with the only nodes that had them. Empty while a member is away or the cluster has not been found, because
    /// the logs may still exist there.
    private static func seeminglyLost(_ resume: Resume, now: Instant, _ kernel: borrowing Kernel) -> [CompactVector
        .Entry]
    {
        let unknown = unknownLogs(resume.seen, kernel).filter { !resume.lost.contains($0) }
        // A silent seed may be a member that this node has not met yet. It may also be the address of a former member, so
        // wait for it only until the replay's timeout.
        guard !unknown.isEmpty, kernel.cluster.membership.hasMetSeeds || hasWaited(resume, now: now, kernel) else {
            return []
        }
        let peers = PeerKnowledge.current(now: now, kernel)
        return unknown.filter { peers.isUnknownEverywhere(of: $0) }
    }

    /// Notifies a client of lost logs, once every linked peer has confirmed that it does not have them. The peers' last
    /// reports are not enough, because they may be older than the client's cursor, or than a peer's recovery. For the same
    /// reason, a client whose cursor is beyond the end of a known log joins its channel only after a poll.
    private static func sendLost(
        _ session: SessionID, _ resume: inout Resume, _ sessions: Sessions, _ kernel: inout Kernel,
        _ reaction: inout Reaction
    ) {
        let (lost, now) = (seeminglyLost(resume, now: reaction.now, kernel), reaction.now)
        let seemsLost =
            !lost.isEmpty
            || !resume.seen.missing(from: kernel.cluster.log.everKnown).isEmpty && !isAhead(resume, now: now, kernel)
        resume.seemsLostSince = seemsLost ? resume.seemsLostSince ?? now : nil
        guard let since = resume.seemsLostSince, PeerKnowledge.confirmLoss(since: since, &kernel, &reaction) else {
            return
        }
        resume.seemsLostSince = nil
        guard !lost.isEmpty else { return }
        resume.lost += lost
        kernel.counters.gaps += 1
        sendResumed(session, gaps: [], lost: lost, sessions, &reaction)
    }

    /// Sends `resumed`, the first frame of a replay.
    static func sendResumed(_ session: SessionID, _ sessions: Sessions, _ reaction: inout Reaction) {
        guard let resume = sessions[session]?.resume else { return }
        sendResumed(session, gaps: resume.gaps, lost: resume.lost, sessions, &reaction)
    }

    static func sendResumed(
        _ session: SessionID, gaps: [Resume.Gap], lost: [CompactVector.Entry], _ sessions: Sessions,
        _ reaction: inout Reaction
    ) {
        sessions.send("resumed", to: session, ref: nil, &reaction) { out in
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

    /// Sends a client more of its missed events. Once it has caught up, it joins the channel of its subscription. Nil if
    /// the client has to be sent away, because its cursor needs an absent member.
    static func nextStep(
        _ session: SessionID, _ delivery: Delivery, _ sessions: inout Sessions, _ retained: RetainedEvents,
        _ history: inout History, _ kernel: inout Kernel, _ reaction: inout Reaction
    ) -> ResumeStep? {
        guard let state = sessions[session], var resume = state.resume, !resume.isWaiting else { return .done }
        let filters = (state.filters ?? [.everySEMPEvent]).map { $0 }
        // This node may have learned of more of the cursor's logs since the last call.
        resume.covered.merge(kernel.cluster.log.known(of: resume.seen))
        if history.archive == nil {
            if resume.needsArchive || resume.next < kernel.cluster.log.start {
                sendDropped(session, &resume, &sessions, &kernel, &reaction)
            }
        } else if resume.lost.isEmpty, resume.needsArchive, isAhead(resume, now: reaction.now, kernel),
            mayLackRetirement(resume, now: reaction.now, kernel)
        {
            sendLost(session, &resume, sessions, &kernel, &reaction)
            return awaitRetirement(resume, of: session, &sessions, kernel, reaction)
        } else if let step = replayArchive(session, &resume, filters, sessions, retained, &history, &kernel, &reaction)
        {
            _ = suspend(resume, of: session, &sessions, kernel)
            return step
        }
        sendLost(session, &resume, sessions, &kernel, &reaction)
        if resume.lost.isEmpty, isAhead(resume, now: reaction.now, kernel),
            mayLackRetirement(resume, now: reaction.now, kernel)
        {
            return awaitRetirement(resume, of: session, &sessions, kernel, reaction)
        }
        while resume.at < resume.positions.count || resume.through < kernel.index.end {
            guard resume.at < resume.positions.count else {
                let from = resume.through
                resume.positions = kernel.index.positions(from: from, wanting: filters.filter { !$0.kind.isForMembers })
                (resume.at, resume.through) = (0, kernel.index.end)
                kernel.meter.charge(steps: filters.count + resume.positions.count)
                guard filters.contains(where: \.kind.isForMembers) else { continue }
                sessions.setResume(session, resume)
                return .needsPositions(from: from)
            }
            // Limit the steps as well as the bytes, because events that the filters reject also cost work.
            guard resume.sentBytes < Self.resumeBytes, resume.steps < Meter.backgroundStepsPerTurn else {
                resume.isWaiting = true
                reaction.effects.append(.notify(session))
                return suspend(resume, of: session, &sessions, kernel)
            }
            let position = resume.positions[resume.at]
            resume.at += 1
            guard kernel.holds(position), kernel.cluster.log.isServed(position) else { continue }
            let steps =
                16 + filters.count + resume.seen.entries.count + Int(kernel.cluster.log.record(at: position).length) / 8
            resume.steps += steps
            kernel.meter.charge(steps: steps)
            guard !kernel.index.kind(at: position).isForMembers else {
                sessions.setResume(session, resume)
                return .show(position: position)
            }
            let start = reaction.bytes.count
            show(position, to: session, state, resume, filters, &kernel, &reaction)
            resume.sentBytes += reaction.bytes.count - start
        }
        // A client that is ahead of this node stays off its channel, or it would receive events that it has already
        // seen.
        guard delivery.fanOut.stoppedAt == nil, resume.seemsLostSince == nil,
            !isAhead(resume, now: reaction.now, kernel)
        else {
            return suspend(resume, of: session, &sessions, kernel)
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
    private static func mayLackRetirement(_ resume: Resume, now: Instant, _ kernel: borrowing Kernel) -> Bool {
        if kernel.settings.epoch == 1, kernel.cluster.replication.isJoining { return true }
        let (log, known) = (kernel.cluster.log, kernel.cluster.log.everKnown)
        guard resume.seen.entries.contains(where: { !$0.isNamed(in: known) }) else { return false }
        let seen = Set(resume.covered.entries.map { log.node(of: $0.replica) } + [kernel.settings.replica])
        let writers = log.vector.entries.map { log.node(of: $0.replica) }.filter { !seen.contains($0) }
        guard !writers.isEmpty else { return false }
        let peers = PeerKnowledge.current(now: now, kernel)
        guard !peers.isBehind else { return true }
        return writers.contains { writer in
            guard let member = kernel.cluster.membership.member(writer), member.isPresent else {
                return !kernel.cluster.membership.isComplete || kernel.awayMembers.contains { $0.replica == writer }
            }
            return member.incarnation.epoch > 1 && kernel.cluster.replication.vector(of: writer) == nil
                && !peers.haveAllReported
        }
    }

    /// Suspends a replay while `mayLackRetirement`. The client gets no events meanwhile, and an absence can last for ever.
    /// So after the replay's timeout, the client is sent away with the reason, and keeps its cursor.
    private static func awaitRetirement(
        _ resume: Resume, of session: SessionID, _ sessions: inout Sessions, _ kernel: borrowing Kernel,
        _ reaction: borrowing Reaction
    ) -> ResumeStep? {
        hasWaited(resume, now: reaction.now, kernel) && !kernel.awayMembers.isEmpty
            ? nil : suspend(resume, of: session, &sessions, kernel)
    }

    /// Saves the progress of a replay that has to wait.
    private static func suspend(
        _ resume: Resume, of session: SessionID, _ sessions: inout Sessions, _ kernel: borrowing Kernel
    ) -> ResumeStep {
        var resume = resume
        if !resume.needsArchive {
            resume.covered.merge(kernel.cluster.log.expanded(kernel.cluster.log.seen(through: resume.next - 1)))
        }
        sessions.setResume(session, resume)
        return .done
    }

    /// Sends an event unless the client has seen it or another copy of it.
    private static func show(
        _ position: Int, to session: SessionID, _ state: Sessions.Session, _ resume: Resume, _ filters: [Filter],
        _ kernel: inout Kernel, _ reaction: inout Reaction
    ) {
        let log = kernel.cluster.log
        guard !resume.covers(position, log) else { return }
        let start = reaction.bytes.count
        EventFrame.open(state.form, resume.cursorText(log), into: &reaction.bytes)
        let from = reaction.bytes.count
        log.read(position) { entry in
            reaction.bytes.append(
                copying: entry.extracting((kernel.index.jsonOffset(at: position) ?? 0)..<entry.byteCount))
        }
        guard
            isWanted(
                reaction.bytes.span.bytes.extracting(from..<reaction.bytes.count), position, resume, filters, state,
                kernel)
        else { return reaction.bytes.removeLast(reaction.bytes.count - start) }
        EventFrame.close(
            state.form, from: start, cursor: state.wantsCursors ? resume.cursorText(log) : nil, into: &reaction.bytes)
        let frame = start..<reaction.bytes.count
        kernel.counters.replayed += 1
        reaction.effects.append(.send(session, frame))
    }

    /// Whether an event matches a filter, is readable, and is not a copy of one that the client has seen.
    private static func isWanted(
        _ json: RawSpan, _ position: Int, _ resume: Resume, _ filters: [Filter], _ session: Sessions.Session,
        _ kernel: borrowing Kernel
    ) -> Bool {
        var fields = PayloadFingerprints()
        guard let view = EventView(json), filters.contains(where: { $0.matches(view, json, &fields) }),
            kernel.mayRead(view, json, for: session.caller)
        else { return false }
        return !hasSeenCopy(ofEventAt: position, resume, kernel)
    }

    /// Whether a resuming client has seen another copy of an event, or was just sent one.
    static func hasSeenCopy(ofEventAt position: Int, _ resume: Resume, _ kernel: borrowing Kernel) -> Bool {
        guard let key = kernel.index.key(at: position) else { return false }
        if resume.duplicates.contains(kernel.entryName(at: position)) { return true }
        return kernel.index.positions(of: key).contains { isKnown($0, besides: position, resume, kernel) }
    }

    /// Whether `copy` differs from `position`, and a resuming client has seen it or was just sent it.
    private static func isKnown(_ copy: Int, besides position: Int, _ resume: Resume, _ kernel: borrowing Kernel)
        -> Bool
    {
        guard copy != position else { return false }
        return resume.covers(copy, kernel.cluster.log)
            || copy < position && copy >= resume.first && kernel.cluster.log.holds(copy)
    }

    /// Skips and reports the entries that retention dropped during the replay.
    private static func sendDropped(
        _ session: SessionID, _ resume: inout Resume, _ sessions: inout Sessions, _ kernel: inout Kernel,
        _ reaction: inout Reaction
    ) {
        let log = kernel.cluster.log
        while resume.at < resume.positions.count, resume.positions[resume.at] < log.start { resume.at += 1 }
        resume.through = max(resume.through, log.start)
        (resume.needsArchive, resume.replay) = (false, nil)
        let gaps = log.gaps(behind: resume.covered).map { Resume.Gap(replica: $0, from: $1, to: $2) }
        guard !gaps.isEmpty else { return }
        resume.gaps = gaps
        kernel.counters.gaps += 1
        sessions.setResume(session, resume)
        sendResumed(session, gaps: gaps, lost: [], sessions, &reaction)
    }

    /// Whether a client's cursor covers entries that this node lacks but may still receive, from a peer or from a
    /// member that is unreachable now. While this holds, the client's cursors keep its position in those logs.
    ///
    /// No timer ends the wait for a member of the roster (`PeerKnowledge.haveLost`). The timeout (`hasWaited`) only adds
    /// to it, for the logs of nodes that this node has not met yet.
    private static func isAhead(_ resume: Resume, now: Instant, _ kernel: borrowing Kernel) -> Bool {
        let missing = resume.seen.missing(from: kernel.cluster.log.everKnown)
        guard !missing.isEmpty else { return false }
        if !hasWaited(resume, now: now, kernel) { return true }
        let (known, logs) = (
            PeerKnowledge.current(now: now, kernel),
            kernel.cluster.replication.logs(of: kernel.cluster.membership.members)
        )
        return missing.entries.contains { !known.haveLost($0) || logs.contains(where: $0.matches) }
    }

    private static func hasWaited(_ resume: Resume, now: Instant, _ kernel: borrowing Kernel) -> Bool {
        let waitMs = kernel.settings.limits.forgetVolatileAfterMs / (kernel.settings.profile == .lan ? 1 : 10)
        return now.milliseconds(since: resume.since) >= waitMs
    }
}
