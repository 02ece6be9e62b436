import CRDT
import JSON

/// Repair, retention and merging. All of them rewrite segments, one step per job, so that reads wait only briefly.
extension Archive {
    /// The number of segments whose topics or index one step consults.
    private static let checksPerStep = 64
    /// Small segments are merged once this many are adjacent.
    private static let mergedAtOnce = 8

    /// Does the most urgent step. Returns false if there was none.
    mutating func maintain(scrubs: Bool, _ files: inout some ArchiveFiles) throws(Failure) -> Bool {
        if scrubs { mayReleaseBlobs = true }
        do throws(Failure) {
            if let at = segments.firstIndex(where: \.isDamaged) {
                try rewrite([at], &files)
                return true
            }
            if scrubs { try scrub(&files) }
            guard context.holds != nil else { return false }
            if try removeDeleted(&files) { return true }
            if try tally(&files) { return true }
            if try removeExpired(&files) { return true }
            if try applySizeLimit(&files) { return true }
            if mayReleaseBlobs, try releaseBlobs(&files) { return true }
            return try mergeSmall(&files)
        } catch {
            guard case .damaged = error else { throw error }
            return true
        }
    }

    /// Verifies all checksums of the next segment, so that damage is found while a peer still has the events.
    private mutating func scrub(_ files: inout some ArchiveFiles) throws(Failure) {
        let order = segments.indices.sorted { segments[$0].number < segments[$1].number }
        guard let at = order.first(where: { segments[$0].number > scrubbed }) ?? order.first else { return }
        scrubbed = segments[at].number
        try verify(at, &files)
    }

    mutating func verify(_ at: Int, _ files: inout some ArchiveFiles) throws(Failure) {
        let hasSummaries: Bool
        do { hasSummaries = try segments[at].hasIntactSummaries(&files) } catch { throw .files(error) }
        guard hasSummaries else { throw noteDamage(at) }
        for chunk in segments[at].blocks.map(\.chunk) + segments[at].indexChunks {
            try read(chunk, of: at, &files) { _ in }
        }
    }

    /// Verifies the segments that account for any of these entries, and rewrites the damaged ones. A store can then
    /// skip the entries that are still accounted for.
    mutating func repair(covering entries: EntrySet, _ files: inout some ArchiveFiles) throws(Failure) {
        let suspects = segments.filter { ($0.isDamaged || !$0.isVerified) && $0.covered.intersects(entries) }
        for number in suspects.map(\.number) {
            guard let at = segments.firstIndex(where: { $0.number == number }) else { continue }
            do throws(Failure) {
                try verify(at, &files)
                segments[at].isVerified = true
                hasChanged = true
            } catch {
                guard case .damaged = error else { throw error }
            }
            if segments[at].isDamaged { try rewrite([at], &files) }
        }
    }

    // MARK: - Retention

    /// Rewrites a segment that holds an event that was purged, erased, deleted by a replaced policy, or found to be a duplicate.
    mutating func removeDeleted(_ files: inout some ArchiveFiles) throws(Failure) -> Bool {
        let suspects = segments.indices.filter { segments[$0].mayHavePurged || !segments[$0].mayHaveErased.isEmpty }
        for at in suspects.prefix(Self.checksPerStep) {
            if try removeDeleted(from: at, &files) { break }
        }
        if suspects.isEmpty { replacedPolicies = [] }
        return !suspects.isEmpty
    }

    /// Returns true if it has rewritten the segment.
    mutating func removeDeleted(from at: Int, _ files: inout some ArchiveFiles) throws(Failure) -> Bool {
        guard try holdsDeleted(at, &files) else {
            (segments[at].mayHavePurged, segments[at].mayHaveErased) = (false, [])
            return false
        }
        try rewrite([at], &files)
        return true
    }

    /// Rewrites the segments that may have events in `ArchiveContext.dropped`.
    mutating func removeDropped(_ files: inout some ArchiveFiles) throws(Failure) {
        for number in segments.filter({ $0.eventCount > 0 && context.dropped.intersects($0.covered) }).map(\.number) {
            if let at = segments.firstIndex(where: { $0.number == number }) { try rewrite([at], &files) }
        }
    }

    private mutating func holdsDeleted(_ at: Int, _ files: inout some ArchiveFiles) throws(Failure) -> Bool {
        let rules = context.rules
        for (kind, address, tally) in segments[at].mayHavePurged ? try topics(of: at, &files) : [] {
            let (time, wallMs) = (tally.times.lowerBound, tally.wallMs.lowerBound)
            if time <= rules.purgeTime(kind, address.span.bytes) { return true }
            for old in replacedPolicies where old.deletes(kind, address.span.bytes, time: time, wallMs: wallMs) {
                return true
            }
        }
        for block in segments[at].mayHavePurged ? try blocks(for: ArchiveSegment.deadLetters, of: at, &files) : [] {
            if try events(inBlock: block, of: at, &files).contains(where: rules.isErased) { return true }
        }
        for id in segments[at].mayHaveErased {
            for block in try blocks(for: ArchiveSegment.hash(id), of: at, &files) {
                let events = try events(inBlock: block, of: at, &files)
                if events.contains(where: {
                    $0.time <= rules.erased[$0.view.id] ?? 0 || context.duplicates[$0.name] != nil
                }) {
                    return true
                }
            }
        }
        return false
    }

    /// Sums up the topics of new segments by rule. Once all are known, computes the cutoff for each `max_bytes`.
    private mutating func tally(_ files: inout some ArchiveFiles) throws(Failure) -> Bool {
        let unknown = segments.indices.filter { segments[$0].tallies == nil }
        for at in unknown.prefix(Self.checksPerStep) {
            let topics = try topics(of: at, &files)
            if try tallyHeld(at, topics, &files) {
                guard at == unknown.last else { return true }
                continue
            }
            var tallies: [Int: ArchiveSegment.TopicTally] = [:]
            for (kind, address, tally) in topics {
                let rule = context.rules.index(kind, address.span.bytes)
                if tallies[rule]?.add(tally) == nil { tallies[rule] = tally }
            }
            segments[at].tallies = tallies
        }
        guard unknown.count <= Self.checksPerStep else { return true }
        for rule in context.rules.all.indices {
            guard var room = context.rules.all[rule].policy.maxBytes else { continue }
            if rule < context.usage.count { room = max(0, room - context.usage[rule].unarchivedBytes) }
            for tally in segments.compactMap({ $0.tallies?[rule] }).sorted(by: {
                $0.times.upperBound > $1.times.upperBound
            }) {
                room -= tally.bytes
                guard room < 0 else { continue }
                sizeCutoffs[rule] = max(
                    sizeCutoffs[rule] ?? 0, try cutoff(ofRule: rule, in: tally, excess: -room, &files))
                break
            }
        }
        return false
    }

    /// The hybrid time up to which a rule's events must be deleted from the segment with this tally, to free `excess` bytes.
    private mutating func cutoff(
        ofRule rule: Int, in tally: ArchiveSegment.TopicTally, excess: Int, _ files: inout some ArchiveFiles
    ) throws(Failure) -> UInt64 {
        guard excess < tally.bytes, let at = segments.firstIndex(where: { $0.tallies?[rule]?.times == tally.times })
        else { return tally.times.upperBound }
        // Reading the segment is not worth it for a limit that spans many of them.
        guard context.rules.all[rule].policy.maxBytes ?? 0 < 8 * tally.bytes else { return tally.times.lowerBound - 1 }
        if let known = lastCutoffs[rule], known.segment == segments[at].number, known.excess == excess {
            return known.time
        }
        var (rest, time) = (excess, UInt64(0))
        for block in segments[at].blocks.indices where rest > 0 {
            for event in try events(inBlock: block, of: at, &files)
            where rest > 0 && event.withAddress({ context.rules.index($0, $1) }) == rule {
                (rest, time) = (rest - event.json.count, event.time)
            }
        }
        lastCutoffs[rule] = (segments[at].number, excess, time)
        return time
    }

    /// Rewrites a segment in which half of the bytes, or all events of one rule, have expired.
    private mutating func removeExpired(_ files: inout some ArchiveFiles) throws(Failure) -> Bool {
        /// The part of a range that is before a point, assuming an even spread.
        func share(of range: ClosedRange<UInt64>, before end: UInt64) -> Double {
            end <= range.lowerBound
                ? 0
                : end > range.upperBound
                    ? 1 : Double(end - range.lowerBound) / Double(range.upperBound - range.lowerBound + 1)
        }
        let cutoffs = context.rules.all.indices.map { cutoff(ofRule: $0) }
        let due = segments.firstIndex { segment in
            var expired = 0
            for (rule, tally) in segment.tallies ?? [:] {
                let (time, wallMs) = cutoffs[rule]
                guard time < tally.times.upperBound, wallMs <= tally.wallMs.upperBound else {
                    // A group that is working through the segment would cause a rewrite in every step.
                    guard segment.held.values.contains(where: { $0.bytes[rule] != nil }) else { return true }
                    expired += tally.bytes
                    continue
                }
                expired += Int(
                    Double(tally.bytes)
                        * max(share(of: tally.times, before: time + 1), share(of: tally.wallMs, before: wallMs)))
            }
            return expired > segment.size / 2
        }
        if let due { try rewrite([due], &files) }
        return due != nil
    }

    /// Rewrites a segment in which a deleted event may keep a blob alive. The event can be tiny, and its blob a gigabyte.
    /// A segment that does not name the keepers of its blobs is rewritten too.
    ///
    /// The least recently written segment goes first, so one in which events expire all the time cannot starve the others.
    private mutating func releaseBlobs(_ files: inout some ArchiveFiles) throws(Failure) -> Bool {
        let cutoffs = context.rules.all.indices.map { cutoff(ofRule: $0) }
        func hasDeletedReference(_ segment: ArchiveSegment) -> Bool {
            guard !segment.blobs.isEmpty else { return false }
            if context.dropped.subtracting(segment.omitted).intersects(segment.covered) { return true }
            return (segment.tallies ?? [:]).contains { rule, tally in
                tally.firstReference.map { $0.time <= cutoffs[rule].time || $0.wallMs < cutoffs[rule].wallMs } ?? false
            }
        }
        let due = segments.indices.filter { !segments[$0].namesKeepers || hasDeletedReference(segments[$0]) }
        guard let at = due.min(by: { segments[$0].number < segments[$1].number }) else { return false }
        mayReleaseBlobs = false
        try rewrite([at], &files)
        return true
    }

    /// Drops the events of the oldest segment while the archive is too large. Those of protected rules go last, and held ones stay.
    private mutating func applySizeLimit(_ files: inout some ArchiveFiles) throws(Failure) -> Bool {
        guard segments.reduce(0, { $0 + $1.size }) > context.limitBytes else { return false }
        let rules = context.rules
        if let at = segments.firstIndex(where: { $0.tallies?.keys.contains { !rules.all[$0].isProtected } == true }) {
            try rewrite([at], &files) { $0.withAddress { !rules.all[rules.index($0, $1)].isProtected } }
        } else if let at = segments.firstIndex(where: { $0.tallies?.isEmpty == false }),
            segments.lazy.flatMap({ $0.tallies ?? [:] }).reduce(0, { $0 + $1.value.bytes }) > context.protectedBytes
        {
            try rewrite([at], &files) { _ in true }
        } else {
            return false
        }
        return true
    }

    private mutating func mergeSmall(_ files: inout some ArchiveFiles) throws(Failure) -> Bool {
        // The size limit drops whole segments, so they must stay small compared to it.
        let target = min(ArchiveSegment.targetBytes, max(context.limitBytes / 8, context.protectedBytes / 8, 1 << 14))
        var (run, bytes) = ([Int](), 0)
        for at in segments.indices {
            let isSmall = segments[at].size < target / 2 || segments[at].eventCount == 0
            (run, bytes) = isSmall ? (run + [at], bytes + segments[at].size) : ([], 0)
            guard run.count >= Self.mergedAtOnce || run.count > 1 && bytes >= target * 3 / 4 else { continue }
            // The merge builds a new index, so damage in the old ones would go unreported.
            for old in run {
                for chunk in segments[old].indexChunks { try read(chunk, of: old, &files) { _ in } }
            }
            try rewrite(run, &files)
            return true
        }
        return false
    }

    // MARK: - Rewriting

    /// Replaces segments by one without deleted events, those that `drops` selects, and those in damaged blocks.
    private mutating func rewrite(
        _ indexes: [Int], _ files: inout some ArchiveFiles, drops: ((ArchivedEvent) -> Bool)? = nil
    ) throws(Failure) {
        var (events, covered, dropped) = ([ArchivedEvent](), EntrySet(), EntrySet())
        for at in indexes {
            let intact = try salvage(at, into: &events, &files)
            covered.formUnion(intact)
            dropped.formUnion(drops == nil ? segments[at].dropped.intersection(intact) : intact)
        }
        let kept = drops.map { drops in events.filter { !drops($0) || isHeld($0) } } ?? events
        try write(kept, covering: covered, dropped: dropped, replacing: indexes.map { segments[$0].number }, &files)
        droppedEvents += events.count - kept.count
        noteDrops(among: kept)
    }

    /// Reads the intact blocks of a segment, and returns the entries that they account for. A damaged block may have held
    /// any entry of a log between the events before and after it.
    private mutating func salvage(_ at: Int, into found: inout [ArchivedEvent], _ files: inout some ArchiveFiles)
        throws(Failure) -> EntrySet
    {
        var (covered, last, interrupted) = (segments[at].covered, VersionVector(), Set<ReplicaID>())
        let ends = covered.ends
        for block in segments[at].blocks.indices {
            let events: [ArchivedEvent]
            do { events = try self.events(inBlock: block, of: at, &files) } catch {
                guard case .damaged = error else { throw error }
                interrupted = Set(ends.entries.map(\.replica))
                continue
            }
            for name in events.map(\.name) {
                if interrupted.remove(name.log) != nil, last[name.log] + 1 < name.sequence {
                    covered.remove(name.log, last[name.log] + 1...name.sequence - 1)
                }
                last.advance(name.log, to: name.sequence)
            }
            found += events
        }
        for log in interrupted where last[log] < ends[log] { covered.remove(log, last[log] + 1...ends[log]) }
        return covered
    }
}
