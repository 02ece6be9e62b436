import CRDT
import JSON

/// Searches, replays and copies. Each is a merge of blocks in stamp order that stops at a limit.
extension Archive {
    /// The size of a page of a replay. It is about one block, because live requests wait while the core sends it.
    static let replayBytes = 48 << 10
    private static let segmentsPerReplay = 8

    private struct Limits {
        var events = Int.max
        /// The size of the events that are returned, and of the data that is read to find them.
        var foundBytes: Int
        var readBytes: Int
    }

    /// Two copies of an event are both canonical here if no node remembered both ids when they met. A search returns
    /// only the older one, and does not count the other.
    mutating func search(_ query: ArchiveQuery, _ files: inout some ArchiveFiles) throws(Failure) -> ArchivePage {
        var count = query.most
        while true {
            var page = try search(query, atLeast: count, &files)
            let found = page.events.count
            page.events = try originals(among: page.events, &files)
            guard page.events.count < query.most else {
                page.events.removeSubrange(query.most...)
                page.next = page.events.last?.stamp
                return page
            }
            guard found >= count, page.next != nil else { return page }
            count = 2 * found
        }
    }

    /// Omits the events that have an older copy anywhere in the archive. Comparing them only with each other would make
    /// a list depend on its key and its page size.
    private mutating func originals(among found: [ArchivedEvent], _ files: inout some ArchiveFiles) throws(Failure)
        -> [ArchivedEvent]
    {
        var (all, unchecked) = (found, found)
        var names = Set(found.map { $0.name })
        // An older copy may itself be a duplicate, and then does not extend the deduplication window.
        while !unchecked.isEmpty {
            let copies = try otherCopies(of: unchecked, &files)
            var older: [ArchivedEvent] = []
            for (place, other) in copies where other.isCanonical && other.stamp < unchecked[place].stamp {
                if names.insert(other.name).inserted { older.append(other) }
            }
            all += older
            unchecked = older
        }
        var seen = SeenEvents()
        all.sort { ArchivedEvent.isOrdered($0, $1) }
        for event in all {
            if !seen.insert(event.key, event.stamp) { names.remove(event.name) }
        }
        return found.filter { names.contains($0.name) }
    }

    private mutating func search(_ query: ArchiveQuery, atLeast count: Int, _ files: inout some ArchiveFiles)
        throws(Failure) -> ArchivePage
    {
        let lookups = ArchiveSegment.lookups(query.key)?.sorted { $0.hash < $1.hash }
        let candidates = segments.indices.filter { at in
            if case .blob(let digest) = query.key, !segments[at].blobs.contains(where: { $0.digest == digest }) {
                return false
            }
            let mayMatch = lookups?.contains { segments[at].mayContain($0) } ?? true
            return mayMatch && !query.seen.covers(segments[at].covered.ends)
        }
        let limits = Limits(events: count, foundBytes: 4 << 20, readBytes: 64 << 20)
        return try merge(candidates, after: query.start, isAscending: query.isAscending, limits, &files) {
            (archive, at, files) throws(Failure) in
            guard case .filter(let filter) = query.key else {
                guard let lookups else { return Array(archive.segments[at].blocks.indices) }
                var blocks: Set<Int> = []
                for lookup in lookups where archive.segments[at].mayContain(lookup) {
                    let listed = try archive.blocks(for: lookup.hash, of: at, &files)
                    blocks.formUnion(listed.filter { archive.segments[at].blocks[$0].times.overlaps(lookup.times) })
                }
                return blocks.sorted()
            }
            return try archive.blocks(matching: [filter], of: at, &files)
        } isWanted: {
            $0.isCanonical && query.matches($0)
        }
    }

    mutating func replay(
        _ entries: EntrySet, _ filters: [Filter], after start: HybridTimestamp?, _ files: inout some ArchiveFiles
    ) throws(Failure) -> ArchivePage {
        let time = start?.time ?? 0
        // Merge only the next few segments, to keep pages cheap in a large archive. The first omitted segment starts at
        // `end`, so the page must stop before that time.
        var (candidates, end) = ([Int](), UInt64?.none)
        for at in segments.indices {
            let times = segments[at].times
            guard times.upperBound >= time, segments[at].covered.intersects(entries) else { continue }
            guard candidates.count < Self.segmentsPerReplay || times.lowerBound <= time + 1 else {
                end = times.lowerBound
                break
            }
            candidates.append(at)
        }
        let includesHistory = isExporting
        var page = try merge(
            candidates, after: start, isAscending: true, Limits(foundBytes: Self.replayBytes, readBytes: 4 << 20),
            &files
        ) {
            (archive, at, files) throws(Failure) in
            // A replay that is already inside a segment has consulted its topics before.
            guard archive.segments[at].times.lowerBound >= time else {
                return Array(archive.segments[at].blocks.indices)
            }
            return try archive.blocks(matching: filters, of: at, &files)
        } isWanted: { event in
            entries.contains(event.name.log, event.name.sequence)
                && filters.contains { includesHistory ? event.matches(.filter($0)) : event.isDelivered(by: $0) }
        }
        if let end, page.next?.time ?? .max >= end {
            page.events.removeAll { $0.time >= end }
            page.next = HybridTimestamp(time: end - 1, replica: ReplicaID(.max))
        }
        if !isExporting { try listCopies(of: &page.events, &files) }
        return page
    }

    /// Adds to each event the copies of it that the archive has in other logs, because a client may have received one of them.
    /// Copies that were archived on two sides of a partition do not list each other, and a node that has copied them from its
    /// peers has never had their ids in memory.
    private mutating func listCopies(of found: inout [ArchivedEvent], _ files: inout some ArchiveFiles) throws(Failure)
    {
        let copies = try otherCopies(of: found, &files)
        for (place, other) in copies { found[place].add(copy: other.name) }
    }

    /// Looks up the copies that events have in other logs. Each comes with the place of its event in `found`.
    private mutating func otherCopies(of found: [ArchivedEvent], _ files: inout some ArchiveFiles) throws(Failure)
        -> [(place: Int, event: ArchivedEvent)]
    {
        var copies: [(place: Int, event: ArchivedEvent)] = []
        let lookups = found.map {
            ArchiveSegment.Lookup(hash: ArchiveSegment.hash($0.view.id), times: $0.timesOfCopies)
        }
        guard let first = lookups.map({ $0.times.lowerBound }).min(),
            let last = lookups.map({ $0.times.upperBound }).max()
        else { return [] }
        for at in segments.indices where segments[at].times.overlaps(first...last) {
            let logs = Set(segments[at].covered.list.map { $0.replica })
            // By block: the places in `found` of the events whose ids it may have.
            var candidates: [Int: [UUID: [Int]]] = [:]
            for (place, lookup) in lookups.enumerated() {
                let hasOtherLog = logs.count > 1 || !logs.contains(found[place].name.log)
                guard hasOtherLog, segments[at].mayContain(lookup) else { continue }
                let listed = try blocks(for: lookup.hash, of: at, &files)
                for block in listed { candidates[block, default: [:]][found[place].view.id, default: []].append(place) }
            }
            for (block, places) in candidates.sorted(by: { $0.key < $1.key }) {
                let others = try events(inBlock: block, of: at, &files)
                for other in others {
                    for place in places[other.view.id] ?? [] where other.name.log != found[place].name.log {
                        guard lookups[place].times.contains(other.time), other.key == found[place].key,
                            !isDeleted(other)
                        else { continue }
                        copies.append((place: place, event: other))
                    }
                }
            }
        }
        return copies
    }

    /// Reads the oldest of the entries that a peer lacks. Each copy starts at the beginning, because this archive may
    /// have gained older events since the last one.
    mutating func copy(_ entries: EntrySet, _ files: inout some ArchiveFiles) throws(Failure) -> ArchiveResult.Outcome {
        guard context.holds != nil else { throw .holdsAreUnknown }
        let candidates = segments.indices.filter { segments[$0].covered.intersects(entries) }
        let page = try merge(
            candidates, after: nil, isAscending: true, Limits(foundBytes: 2 << 20, readBytes: .max), &files
        ) {
            archive, at, _ in
            Array(archive.segments[at].blocks.indices)
        } isWanted: {
            entries.contains($0.name.log, $0.name.sequence)
        }
        var (found, encoded) = (EntrySet(), [UInt8]())
        for event in page.events {
            found.insert(event.name.log, event.name.sequence...event.name.sequence)
            event.encode(withView: false, into: &encoded)
        }
        // Stamps increase within a log, so its earlier entries are either on this page or not events.
        let passed =
            page.next == nil ? entries : entries.intersection(EntrySet(after: VersionVector(), through: found.ends))
        let contents = contents
        var covered = passed.intersection(contents.intact)
        covered.formUnion(found)
        let dropped = passed.intersection(contents.covered).subtracting(contents.intact)
        return .copied(covered, dropped: dropped, events: encoded, hasMore: page.next != nil)
    }

    private func tolerate(_ failure: Failure) throws(Failure) {
        guard isExporting, case .damaged = failure else { throw failure }
    }

    /// All blocks of a segment if one of its addresses matches a filter, and otherwise none.
    private mutating func blocks(matching filters: [Filter], of at: Int, _ files: inout some ArchiveFiles)
        throws(Failure) -> [Int]
    {
        Self.mayMatch(try topics(of: at, &files), filters) ? Array(segments[at].blocks.indices) : []
    }

    static func mayMatch(_ topics: [ArchiveSegment.Topic], _ filters: [Filter]) -> Bool {
        topics.contains { kind, address, _ in
            filters.contains { $0.kind == kind && $0.address?.matches(address.span.bytes) != false }
        }
    }

    /// Reads the blocks that `select` chooses from the segments at these indexes, in the order of their first events.
    ///
    /// The *horizon* is the first time in any unread block. All events before it have been read, so a page can end there.
    /// A descending merge works on the bitwise complement of times.
    private mutating func merge<Files: ArchiveFiles>(
        _ candidates: [Int], after start: HybridTimestamp?, isAscending: Bool, _ limits: Limits, _ files: inout Files,
        select: (inout Archive, Int, inout Files) throws(Failure) -> [Int], isWanted: (ArchivedEvent) -> Bool
    ) throws(Failure) -> ArchivePage {
        let flip: UInt64 = isAscending ? 0 : .max
        func span(_ times: ClosedRange<UInt64>) -> ClosedRange<UInt64> {
            isAscending ? times : ~times.upperBound...(~times.lowerBound)
        }
        // The last possible stamp of a time, in the direction of the merge.
        let lastReplica = ReplicaID(~flip)
        var first = start.map { $0.time ^ flip } ?? 0
        if start?.replica == lastReplica, first < .max { first += 1 }
        // The unread segments (without a block) and blocks, the next one last.
        var queue: [(time: UInt64, segment: Int, block: Int?)] =
            candidates
            .filter { segments[$0].eventCount > 0 && span(segments[$0].times).upperBound >= first }
            .map { (span(segments[$0].times).lowerBound, $0, nil) }.sorted { $0.time > $1.time }
        var (page, foundBytes, readBytes) = (ArchivePage(), 0, 0)
        // A crash can bring back the file of a failed write, whose events were then written again.
        var seen: Set<EntryName> = []
        while let (horizon, at, block) = queue.popLast() {
            let isFull = page.events.count >= limits.events || foundBytes >= limits.foundBytes
            if horizon > first,
                readBytes >= limits.readBytes || isFull && page.events.contains(where: { $0.time ^ flip < horizon })
            {
                let complete = page.events.filter { $0.time ^ flip < horizon }
                if complete.count >= limits.events || foundBytes >= limits.foundBytes || readBytes >= limits.readBytes {
                    (page.events, page.next) = (
                        complete, HybridTimestamp(time: (horizon - 1) ^ flip, replica: lastReplica)
                    )
                    break
                }
            }
            guard let block else {
                readBytes += 4_096
                var blocks = Array(segments[at].blocks.indices)
                do { blocks = try select(&self, at, &files) } catch { try tolerate(error) }
                for block in blocks {
                    let times = span(segments[at].blocks[block].times)
                    guard times.upperBound >= first else { continue }
                    queue.insert(
                        (times.lowerBound, at, block), at: queue.partitionPoint { $0.time <= times.lowerBound })
                }
                continue
            }
            readBytes += segments[at].blocks[block].chunk.count
            var read: [ArchivedEvent] = []
            do { read = try events(inBlock: block, of: at, &files) } catch { try tolerate(error) }
            for event in read {
                if let start, isAscending ? event.stamp <= start : event.stamp >= start { continue }
                guard isWanted(event), !isDeleted(event), seen.insert(event.name).inserted else { continue }
                page.events.append(event)
                foundBytes += event.json.count
            }
        }
        page.events.sort { isAscending ? ArchivedEvent.isOrdered($0, $1) : ArchivedEvent.isOrdered($1, $0) }
        return page
    }
}
