import CRDT
import Gossip
import JSON

extension RetainedEvents {
    func searchMemory(
        _ key: SearchKey, before: HybridTimestamp?, most: Int, _ kernel: borrowing Kernel,
        where matches: (EventView, RawSpan) -> Bool
    ) -> EventPage {
        var found = EventPage()
        let slice = kernel.meter.slice(steps: EventPage.searchSteps)
        /// Returns whether to continue.
        func visit(_ position: Int) -> Bool {
            let stamp = kernel.cluster.log.stamp(at: position)
            let isWanted = kernel.readEvent(at: position, for: kernel.currentRequest.caller) { json in
                EventView(json).map { key.matches($0, json, at: stamp.time) && matches($0, json) }
            }
            if isWanted == true { found.events.append(FoundEvent(stamp: stamp, source: .memory(position: position))) }
            if found.events.count < most, kernel.meter.isOver(slice) { found.next = stamp }
            return found.events.count < most && found.next == nil
        }
        guard key != .filter(.everySEMPEvent) else {
            kernel.index.descending(before: before, log: kernel.cluster.log, visit)
            return found
        }
        var (end, size) = (before, most)
        while true {
            let batch = newest(size, for: key, before: end, kernel)
            guard batch.allSatisfy({ visit($0.position) }), batch.count == size else { return found }
            // Each round passes the newer candidates again, so grow the batch quickly to keep the rounds few.
            (end, size) = (batch.last?.stamp, size * 8)
        }
    }

    /// The positions of the canonical events that may match a key.
    func candidates(for key: SearchKey, _ kernel: borrowing Kernel) -> [Int] {
        switch key {
        case .ids(let ids):
            return ids.sorted().flatMap(kernel.index.positions(withID:)).filter(kernel.index.isCanonical)
        case .address(let kind, let text): return kernel.index.candidates(kind, address: text.span.bytes)
        case .correlation(let text): return kernel.index.candidates(trace: text.span.bytes)
        case .trace(let text):
            return Set(
                kernel.index.candidates(trace: text.span.bytes) + kernel.index.candidates(busTrace: text.span.bytes)
            ).sorted()
        case .filter(let filter):
            kernel.meter.charge(steps: kernel.cluster.log.heldEntries / 16)
            return kernel.index.positions(from: 0, wanting: [filter]).filter(kernel.index.isCanonical)
        case .blob(let digest): return self.blobs.positions(referringTo: digest).filter(kernel.index.isCanonical)
        case .addresses(let kind, let times):
            return candidates(for: .any(times.keys.map { .address(kind, $0) }), kernel)
        case .any(let keys): return Set(keys.flatMap { candidates(for: $0, kernel) }).sorted()
        }
    }

    /// The candidates with the highest stamps, the newest first. For addresses, it reads hardly any older ones.
    private func newest(_ most: Int, for key: SearchKey, before: HybridTimestamp?, _ kernel: borrowing Kernel)
        -> [StampOrder.Key]
    {
        var newest = NewestEvents(most, before: before)
        switch key {
        case .address(let kind, let text):
            kernel.index.select(kind, address: text.span.bytes, into: &newest, log: kernel.cluster.log)
        case .filter(let filter) where !filter.kind.isForMembers:
            kernel.meter.charge(steps: kernel.index.select(matching: filter, into: &newest, log: kernel.cluster.log))
        default:
            for position in candidates(for: key, kernel) {
                newest.offer(position, kernel.cluster.log.stamp(at: position))
            }
        }
        kernel.meter.charge(steps: newest.offered / 16)
        return newest.selected
    }

    /// The result of a query among the events in memory, without checking any grant.
    func memoryPage(_ query: ArchiveQuery, _ kernel: borrowing Kernel) -> ArchivePage {
        let keys = candidates(for: query.key, kernel).map {
            StampOrder.Key(stamp: kernel.cluster.log.stamp(at: $0), position: $0)
        }
        let ahead = keys.filter { key in query.start.map { query.isOrdered($0, key.stamp) } ?? true }
        var (page, bytes) = (ArchivePage(), 0)
        for key in ahead.sorted(by: { query.isOrdered($0.stamp, $1.stamp) }) where kernel.holds(key.position) {
            guard let event = ArchivedEvent(at: key.position, in: kernel), query.matches(event) else { continue }
            page.events.append(event)
            bytes += event.json.count
            guard page.events.count >= query.most || bytes >= BackgroundSearches.pageBytes else { continue }
            page.next = event.stamp
            break
        }
        return page
    }
}
