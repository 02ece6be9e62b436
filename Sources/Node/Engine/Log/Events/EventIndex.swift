import CRDT
import JSON
import Gossip

/// Finds events by id, address, trace and stamp, and deduplicates them.
///
/// A client that retries at another node can write the same `EventKey` twice. Each such log entry is a *copy*, and the
/// copy with the lowest stamp is *canonical*. The choice depends only on the set of copies, so nodes agree regardless
/// of arrival order.
///
/// There is one record per log position, including entries that are not events. An event is *held* while its entry is
/// in the log. After retention has dropped the entry, the event is *remembered* for a while: its id and stamp remain,
/// so that duplicates are still recognized. An event that the log keeps beyond its block stays in the index (`keep`).
package struct EventIndex: Sendable {
    /// The deduplication window. Copies stamped within this many milliseconds of the lowest stamp are the same event.
    static let sameEventMs: UInt64 = 600_000

    private struct Flags: OptionSet, BitwiseCopyable, Sendable {
        let rawValue: UInt8

        static var canonical: Flags { Flags(rawValue: 1) }
        /// No client may read the event any more, although the log may still hold it.
        static var deleted: Flags { Flags(rawValue: 2) }
        /// The event's id may be used again.
        static var forgotten: Flags { Flags(rawValue: 4) }
        /// A bus event whose topic starts with `hypha.`.
        static var system: Flags { Flags(rawValue: 8) }
        /// The oldest copy that this node has, while it knows only the id of the canonical one.
        static var standIn: Flags { Flags(rawValue: 16) }
        static var deadLetter: Flags { Flags(rawValue: 32) }
        static var imported: Flags { Flags(rawValue: 64) }
    }

    /// Identifies one hash chain.
    private struct ChainKey: Hashable, Sendable {
        let chain: ChainIndex.Chain
        let hash: UInt32
    }

    private struct Record: BitwiseCopyable, Sendable {
        var idHigh: UInt64 = 0
        var idLow: UInt64 = 0
        var addressHash: UInt64 = 0
        var traceHash: UInt32 = 0
        /// Tells a retry from a different event once the entry is gone. Zero if this node has generated the id.
        var contentHash: UInt32 = 0
        /// The offset of the JSON in the entry; zero if the entry is not an event.
        var json: UInt32 = 0
        /// The offset of the address in the JSON; zero if it does not fit.
        var address: UInt16 = 0
        var flags: Flags = []
        var kind = EventKind.semp

        var isCanonical: Bool {
            get { flags.contains(.canonical) }
            set { flags = newValue ? flags.union(.canonical) : flags.subtracting(.canonical) }
        }

        /// Whether `eventCount` includes the event while it is held.
        var isCounted: Bool {
            flags.subtracting([.system, .deadLetter, .imported]) == .canonical && json != EventIndex.notHeld
        }

        var id: UUID { UUID(high: idHigh, low: idLow) }
        var key: EventKey { EventKey(id, addressHash: addressHash) }

        /// Whether this is an event whose JSON this node has received.
        var isEvent: Bool { json != 0 && json != EventIndex.notHeld }

        var hashes: ChainIndex.Triple? {
            let address = json == EventIndex.notHeld ? 0 : UInt32(truncatingIfNeeded: addressHash)
            return json == 0 ? nil : ChainIndex.Triple(id: EventIndex.hash(id), address: address, trace: traceHash)
        }
    }

    private var records: ChunkedQueue<Record>
    /// The records of kept events. `records` is authoritative as long as it has the position.
    private var kept: [Int: Record] = [:]
    /// The positions of kept events by hash, in ascending order.
    private var keptChains: [ChainKey: [Int]] = [:]

    private subscript(position: Int) -> Record {
        get { position >= records.start ? records[position] : kept[position] ?? Record() }
        set {
            if position >= records.start {
                records[position] = newValue
            } else if kept[position] != nil {
                kept[position] = newValue
            }
        }
    }

    /// The hash tables over the records. The newest records are not in them yet, because records are linked in batches.
    private var chains: ChainIndex
    /// A larger index that is being built to replace `chains`.
    private var larger: ChainIndex?
    private var order = StampOrder()
    private var highWater: HighWaterMarks
    private var addresses = Addresses()
    private var busTraces = TraceIndex()
    /// Whether any event has ever had a duplicate.
    private(set) var hasCopies = false
    /// Maps the position of a duplicate to that of its canonical copy, if an archive may hold the duplicate as canonical:
    /// the copy arrived later, or the duplicate stands in for it.
    private(set) var lateDuplicates: [Int: Int] = [:]
    /// Increases when `lateDuplicates` changes.
    private(set) var lateDuplicatesVersion = 0
    /// The number of canonical events that are still in the log.
    private(set) var eventCount = 0
    /// The first position whose entry is still in the log. Earlier records keep only the ids.
    private var heldStart: Int
    /// Whether the events that leave the log go to an archive.
    var hasArchive = false

    package init(start: Int = 0) {
        records = ChunkedQueue(start: start)
        chains = ChainIndex(capacity: 1 << 10, start: start)
        heldStart = start
        highWater = HighWaterMarks(start: start)
        chains.clear()
    }

    /// One past the last position indexed.
    package var end: Int { records.end }

    /// The result of inserting a duplicate: the positions whose canonical status has changed.
    package struct Outcome {
        /// Copies that are no longer canonical.
        var demoted: [Int] = []
        /// Copies that have become canonical.
        var promoted: [Int] = []
        /// Another copy of the same event that this node has applied. A copy whose id is known only from a peer's
        /// snapshot does not count, because its entry may still be in transit.
        var sibling: Int?
    }

    /// The value of `Record.json` for an event of which only the id and stamp are known.
    private static let notHeld = UInt32.max

    /// Adds a record for an event of which only the key and the stamp are known.
    package mutating func remember(_ key: EventKey, stamp: HybridTimestamp, log: ReplicatedLog) {
        let position = records.end
        let others = positions(of: key)
        var record = Record(idHigh: key.id.high, idLow: key.id.low, addressHash: key.addressHash, json: Self.notHeld)
        record.isCanonical = others.isEmpty
        add(record)
        if !others.isEmpty { _ = settle(others + [position], new: position, log: log) }
    }

    /// The key of the event at a position; nil where there is none.
    package func key(at position: Int) -> EventKey? {
        let record = self[position]
        return record.json == 0 || record.flags.contains(.forgotten) ? nil : record.key
    }

    /// Adds an empty record for an entry that is not an event.
    package mutating func skip() { add(Record()) }

    /// Adds an event at the next position. Returns nil if its id is new, which is the common case.
    package mutating func insert(
        _ event: EventView, _ json: RawSpan, jsonOffset: Int, stamp: HybridTimestamp, log: ReplicatedLog
    ) -> Outcome? {
        let (position, others) = (records.end, copies(of: event, json, besides: stamp, log: log))
        append(
            event, json, jsonOffset: jsonOffset, log.record(at: position), isFirstCopy: others.isEmpty,
            contentHash: Self.hash(json.extracting(event.content)))
        return others.isEmpty ? nil : settle(others + [position], new: position, log: log)
    }

    /// Adds an event at the next position without checking for duplicates. `entry` is its record in the log.
    mutating func append(
        _ event: EventView, _ json: RawSpan, jsonOffset: Int, _ entry: ReplicatedLog.Record, isFirstCopy: Bool = true,
        contentHash: UInt32 = 0
    ) {
        let address = json.extracting(event.address)
        let hash = EventKey.hash(event.kind, address)
        if !event.kind.isForMembers { addresses.note(hash, event.kind, address) }
        highWater.note(time: entry.time, at: records.end)
        // Only SEMP events are indexed by stamp.
        if event.kind == .semp { order.append(records.end, slot: Int(entry.slot), time: entry.time) }
        if event.kind == .bus, !event.trace.isEmpty {
            busTraces.append(records.end, hash: Self.hash(json.extracting(event.trace)))
        }
        if isFirstCopy { eventCount += 1 }
        var flags: Flags = event.kind == .bus && TopicPattern.isSystem(address) ? .system : []
        if event.isDeadLetter(json) { flags.insert(.deadLetter) }
        if event.isImported { flags.insert(.imported) }
        add(
            Record(
                idHigh: event.id.high, idLow: event.id.low, addressHash: hash,
                traceHash: Self.hash(json.extracting(event.kind == .semp ? event.trace : event.correlation)),
                contentHash: contentHash, json: UInt32(jsonOffset),
                address: UInt16(exactly: event.address.lowerBound) ?? 0,
                flags: isFirstCopy ? flags.union(.canonical) : flags, kind: event.kind))
    }

    /// The positions of the other copies of an event. If a peer's snapshot has left a placeholder for the arriving
    /// entry (same id and timestamp), the placeholder is cleared and not returned.
    private mutating func copies(
        of event: EventView, _ json: RawSpan, besides stamp: HybridTimestamp, log: ReplicatedLog
    ) -> [Int] {
        guard mayHave(event.id) else { return [] }
        var others: [Int] = []
        for position in positions(of: EventKey(event, json)) {
            if log.stamp(at: position) == stamp {
                self[position].json = 0
                self[position].isCanonical = false
            } else {
                others.append(position)
            }
        }
        return others
    }

    /// Decides which copies of an id are canonical. In timestamp order, the first copy is canonical and those within
    /// the next ten minutes are its duplicates. A later copy counts as a new event.
    private mutating func settle(_ copies: [Int], new: Int, log: ReplicatedLog) -> Outcome {
        hasCopies = true
        var outcome = Outcome()
        let sorted = copies.map { StampOrder.Key(stamp: log.stamp(at: $0), position: $0) }.sorted()
        var first: StampOrder.Key?
        var members: [Int] = []
        for key in sorted {
            self[key.position].flags.remove(.standIn)
            if let opening = first, key.stamp.milliseconds <= opening.stamp.milliseconds + Self.sameEventMs {
                let isStandIn = self[key.position].isEvent && !members.contains { needsNoStandIn($0, log) }
                members.append(key.position)
                if self[key.position].isCanonical || self[key.position].json == Self.notHeld || isStandIn {
                    lateDuplicates[key.position] = opening.position
                    lateDuplicatesVersion += 1
                }
                set(key.position, canonical: false, &outcome)
                if isStandIn { self[key.position].flags.insert(.standIn) }
            } else {
                if members.contains(new) { outcome.sibling = sibling(of: new, among: members, log) }
                first = key
                members = [key.position]
                if lateDuplicates.removeValue(forKey: key.position) != nil { lateDuplicatesVersion += 1 }
                set(key.position, canonical: true, &outcome)
            }
        }
        if members.contains(new) { outcome.sibling = sibling(of: new, among: members, log) }
        return outcome
    }

    /// Whether this node still has the copy at a position, or has deleted it on purpose.
    private func needsNoStandIn(_ position: Int, _ log: ReplicatedLog) -> Bool {
        if log.holds(position) { return self[position].isEvent }
        return self[position].isEvent && (hasArchive || isDeleted(position))
    }

    private func sibling(of new: Int, among copies: [Int], _ log: ReplicatedLog) -> Int? {
        copies.first { copy in
            guard copy != new else { return false }
            let record = log.record(at: copy)
            return self[copy].json != Self.notHeld || log.hasRead(log.replica(in: Int(record.slot)), record.sequence)
        }
    }

    private mutating func set(_ position: Int, canonical: Bool, _ outcome: inout Outcome) {
        guard self[position].isCanonical != canonical else { return }
        update(position) { $0.isCanonical = canonical }
        if canonical { outcome.promoted.append(position) } else { outcome.demoted.append(position) }
    }

    /// Changes a record, and `eventCount` with it.
    private mutating func update(_ position: Int, _ change: (inout Record) -> Void) {
        let wasCounted = self[position].isCounted
        change(&self[position])
        guard position >= heldStart || kept[position] != nil else { return }
        eventCount += (self[position].isCounted ? 1 : 0) - (wasCounted ? 1 : 0)
    }

    // MARK: - Retention

    /// Hides an event from all readers. With `freesID`, a later event with its id is not a duplicate.
    mutating func delete(_ position: Int, freesID: Bool) {
        update(position) { $0.flags.formUnion(freesID ? [.deleted, .forgotten] : .deleted) }
    }

    package func isDeleted(_ position: Int) -> Bool {
        position < records.end && self[position].flags.contains(.deleted)
    }

    /// Exempts events from the next `drop`. Their positions must be ascending, and after those kept before.
    mutating func keep(_ positions: [Int]) {
        for position in positions {
            kept[position] = records[position]
            for key in Self.chains(of: records[position]) { keptChains[key, default: []].append(position) }
        }
    }

    /// Drops events that were kept.
    mutating func release(_ positions: [Int]) {
        var touched: Set<ChainKey> = []
        for position in positions where kept[position] != nil {
            if self[position].isCounted { eventCount -= 1 }
            if let record = kept.removeValue(forKey: position) { touched.formUnion(Self.chains(of: record)) }
        }
        busTraces.remove(positions.filter { $0 < heldStart })
        let gone = Set(positions)
        for key in touched {
            keptChains[key]?.removeAll(where: gone.contains)
            if keptChains[key]?.isEmpty == true { keptChains[key] = nil }
        }
    }

    private static func chains(of record: Record) -> [ChainKey] {
        guard let hashes = record.hashes else { return [] }
        return [ChainIndex.Chain.id, .address, .trace].map { ChainKey(chain: $0, hash: hashes[$0]) }
    }

    /// The kept positions from `start` on whose records satisfy a condition, in ascending order.
    private func keptPositions(from start: Int = 0, where isWanted: (Record) -> Bool) -> [Int] {
        start >= heldStart ? [] : kept.keys.filter { $0 >= start && isWanted(self[$0]) }.sorted()
    }

    /// Applies the log's retention. Records before `held` keep only their ids, and records before `remembered` are
    /// removed.
    package mutating func drop(held: Int, remembered: Int) {
        let held = min(held, records.end)
        if heldStart < held {
            for position in max(heldStart, records.start)..<held
            where records[position].isCounted && (kept.isEmpty || kept[position] == nil) { eventCount -= 1 }
            if !busTraces.isEmpty { busTraces.remove((heldStart..<held).filter { kept[$0] == nil }) }
            heldStart = held
            order.drop(before: held)
            highWater.drop(before: held)
            if addresses.isSweepDue {
                addresses.keep(addresses.all.filter { holdsEvents(on: UInt32(truncatingIfNeeded: $0.hash)) })
            }
        }
        guard remembered > records.start else { return }
        if !kept.isEmpty {
            for position in records.start..<min(remembered, records.end) where kept[position] != nil {
                kept[position] = records[position]
            }
        }
        records.drop(before: remembered)
        if !lateDuplicates.isEmpty, lateDuplicates.contains(where: { min($0.key, $0.value) < remembered }) {
            lateDuplicates = lateDuplicates.filter { min($0.key, $0.value) >= remembered }
            lateDuplicatesVersion += 1
        }
        chains.drop(before: records.start)
        larger?.drop(before: records.start)
    }

    // MARK: - Finding

    /// The offset of an event's JSON in its entry; nil if the entry is not an event.
    package func jsonOffset(at position: Int) -> Int? {
        let offset = Int(self[position].json)
        return offset == 0 ? nil : offset
    }

    /// The offset of an event's address in its JSON; nil if the JSON must be parsed to find it.
    func addressOffset(at position: Int) -> Int? {
        let offset = Int(self[position].address)
        return offset == 0 ? nil : offset
    }

    func isDeadLetter(_ position: Int) -> Bool { self[position].flags.contains(.deadLetter) }

    /// See `ImportedEvent`.
    package func isImported(_ position: Int) -> Bool {
        position < records.end && self[position].flags.contains(.imported)
    }

    package func kind(at position: Int) -> EventKind { self[position].kind }

    /// The positions in a range that have events of these kinds, or bus events on system topics.
    package func positions(in range: Range<Int>, ofSystemTopicsOr kinds: EventKinds) -> [Int] {
        var found: [Int] = []
        for position in range {
            let record = self[position]
            if record.isEvent, record.flags.contains(.system) || kinds.contains(EventKinds(record.kind)) {
                found.append(position)
            }
        }
        return found
    }

    /// The positions from `start` on of the stored events that may match the filters, including duplicates, in log
    /// order. Uses the index by scope and topic, unless it is cheaper to scan all records and filter only by kind.
    package func positions(from start: Int, wanting filters: [Filter]) -> [Int] {
        let first = max(start, heldStart, records.start)
        guard records.end - first + (start < first ? kept.count : 0) > max(Self.fewRecords, addresses.count) else {
            func isWanted(_ record: Record) -> Bool { record.isEvent && filters.contains { $0.kind == record.kind } }
            return keptPositions(from: start, where: isWanted) + (first..<records.end).filter { isWanted(records[$0]) }
        }
        var found: [Int] = []
        for address in addresses.matching(filters) {
            let hash = UInt32(truncatingIfNeeded: address.hash)
            walk(.address, hash, from: start) { position, record in
                if record.isEvent { found.append(position) }
                return true
            }
        }
        found.sort()
        return found
    }

    /// Whether the log still has an event whose address has this hash.
    private func holdsEvents(on hash: UInt32) -> Bool {
        var isFound = false
        walk(.address, hash) { _, _ in
            isFound = true
            return false
        }
        return isFound
    }

    /// The positions from `start` on of the events of a kind at an address, newest first. The result includes
    /// duplicates and hash collisions.
    package func positions(from start: Int, _ kind: EventKind, address: RawSpan) -> [Int] {
        let hash = UInt32(truncatingIfNeeded: EventKey.hash(kind, address))
        var found: [Int] = []
        walk(.address, hash, from: start) { position, record in
            if record.kind == kind, record.isEvent { found.append(position) }
            return true
        }
        return found
    }

    /// Visits the events of a kind on an address, the newest in the log first, until `body` returns false.
    package func descending(_ kind: EventKind, address: RawSpan, _ body: (Int) -> Bool) {
        let hash = UInt32(truncatingIfNeeded: EventKey.hash(kind, address))
        walk(.address, hash) { $1.kind != kind || !$1.isCanonical || body($0) }
    }

    /// Offers the canonical events at an address, until no older one can be selected. Hashes can collide.
    func select(_ kind: EventKind, address: RawSpan, into newest: inout NewestEvents, log: ReplicatedLog) {
        select(addressHash: UInt32(truncatingIfNeeded: EventKey.hash(kind, address)), into: &newest, log)
    }

    /// The same for all addresses that match a filter. Returns the number of addresses that it has compared.
    func select(matching filter: Filter, into newest: inout NewestEvents, log: ReplicatedLog) -> Int {
        for hash in Set(addresses.matching([filter]).map { UInt32(truncatingIfNeeded: $0.hash) }).sorted() {
            select(addressHash: hash, into: &newest, log)
        }
        return addresses.count
    }

    private func select(addressHash: UInt32, into newest: inout NewestEvents, _ log: ReplicatedLog) {
        walk(.address, addressHash) { position, record in
            guard newest.mayInclude(timeAtMost: highWater[position]) else { return false }
            if record.isCanonical, record.isEvent { newest.offer(position, log.stamp(at: position)) }
            return true
        }
    }

    /// Up to this many records are scanned directly instead of through the address index.
    private static let fewRecords = 1_024

    /// The positions of all events of a kind that are still in the log, including duplicates. Scans every record.
    package func positions(of kind: EventKind) -> [Int] {
        func isWanted(_ record: Record) -> Bool { record.isEvent && record.kind == kind }
        return keptPositions(where: isWanted)
            + (max(heldStart, records.start)..<records.end).filter { isWanted(records[$0]) }
    }

    /// Compares an event with the hashes that are remembered of the one at a position. A snapshot has none.
    func mayBeSame(_ position: Int, as event: EventView, _ json: RawSpan) -> Bool {
        let record = self[position]
        guard record.isEvent else { return true }
        guard record.contentHash == 0 else { return record.contentHash == Self.hash(json.extracting(event.content)) }
        return record.traceHash == Self.hash(json.extracting(event.traceOrCorrelation))
    }

    /// Whether the remembered hashes of an event are those of a bus event with this topic and correlation id. Nil if
    /// the id is known only from a snapshot, which has no hashes.
    package func matches(_ position: Int, topic: RawSpan, correlation: RawSpan) -> Bool? {
        let record = self[position]
        guard record.isEvent else { return nil }
        return record.kind == .bus && record.addressHash == EventKey.hash(.bus, topic)
            && record.traceHash == Self.hash(correlation)
    }

    /// Whether the event at a position is the canonical copy of its id.
    package func isCanonical(_ position: Int) -> Bool { self[position].isCanonical }

    /// Whether the event at a position is canonical, or stands in for a canonical copy that this node lacked when both
    /// were known. That copy may be gone with a short log, so queue groups and the archive must not drop this one.
    package func isCanonicalOrStandIn(_ position: Int) -> Bool {
        !self[position].flags.isDisjoint(with: [.canonical, .standIn])
    }

    /// The positions of all non-canonical copies. Scans every record.
    package func copies() -> [Int] {
        (records.start..<records.end).filter { records[$0].json != 0 && !records[$0].isCanonical }
    }

    /// A fast test that is false for most new ids.
    mutating func mayHave(_ id: UUID) -> Bool {
        link()
        let (hash, first) = (Self.hash(id), records.start)
        var position = chains.last(.id, hash)
        while position >= first {
            if records[position].idLow == id.low, records[position].idHigh == id.high { return true }
            position = chains.previous(.id, position)
        }
        return !kept.isEmpty && keptChains[ChainKey(chain: .id, hash: hash)] != nil
    }

    /// Every copy of an event, the newest in the log first.
    package func positions(of key: EventKey) -> [Int] {
        positions(withID: key.id).filter { self[$0].addressHash == key.addressHash }
    }

    /// Every copy of the events that have an id at any address, the newest in the log first.
    package func positions(withID id: UUID) -> [Int] {
        var found: [Int] = []
        walk(.id, Self.hash(id)) { position, record in
            if record.idHigh == id.high, record.idLow == id.low, !record.flags.contains(.forgotten) {
                found.append(position)
            }
            return true
        }
        return found
    }

    /// The position of the canonical event with this key. If the id was reused after the deduplication window, returns
    /// the latest such event.
    package func newest(_ key: EventKey, log: ReplicatedLog) -> Int? {
        var best: Int?
        for position in positions(of: key) where self[position].isCanonical {
            if best.map({ log.stamp(at: $0) < log.stamp(at: position) }) ?? true { best = position }
        }
        return best
    }

    /// The result of `newest` for each address at which an id is used, the oldest first.
    package func uses(of id: UUID, log: ReplicatedLog) -> [Int] {
        var addresses: Set<UInt64> = []
        return positions(withID: id).filter(isCanonical).sorted { log.stamp(at: $0) > log.stamp(at: $1) }
            .filter { addresses.insert(self[$0].addressHash).inserted }.reversed()
    }

    /// Visits the canonical SEMP events before `stamp`, newest first, until `body` returns false.
    package func descending(before stamp: HybridTimestamp?, log: ReplicatedLog, _ body: (Int) -> Bool) {
        order.descending(before: stamp, stamp: { log.stamp(at: $0) }, { !records[$0].isCanonical || body($0) })
    }

    /// The positions of the canonical events at an address, newest first. The caller must compare the address, because
    /// hashes can collide.
    package func candidates(_ kind: EventKind, address: RawSpan) -> [Int] {
        let hash = UInt32(truncatingIfNeeded: EventKey.hash(kind, address))
        return events(in: .address, hash, most: .max)
    }

    /// Up to `most` positions whose trace id has the same hash as `trace`, the newest in the log first. Bus events and
    /// messages use their correlation id instead.
    package func candidates(trace: RawSpan, most: Int = .max) -> [Int] {
        events(in: .trace, Self.hash(trace), most: most)
    }

    /// The positions of the canonical bus events whose `trace_id` has the same hash as `trace`.
    func candidates(busTrace trace: RawSpan) -> [Int] { busTraces[Self.hash(trace)].filter { self[$0].isCanonical } }

    private func events(in chain: ChainIndex.Chain, _ hash: UInt32, most: Int) -> [Int] {
        var found: [Int] = []
        walk(chain, hash) { position, record in
            if record.isCanonical, found.count < most { found.append(position) }
            return found.count < most
        }
        return found
    }

    /// Visits the records with a hash from `start` on, the newest first, until `body` returns false. Only the chain of
    /// ids includes events that are no longer held.
    @inline(__always) private func walk(
        _ chain: ChainIndex.Chain, _ hash: UInt32, from start: Int = 0, _ body: (Int, Record) -> Bool
    ) {
        let first = max(start, records.start, chain == .id ? 0 : heldStart)
        var position = records.end
        while true {
            position =
                position > chains.end
                ? position - 1 : position == chains.end ? chains.last(chain, hash) : chains.previous(chain, position)
            guard position >= first else { break }
            let record = records[position]
            if record.hashes?[chain] == hash, !body(position, record) { return }
        }
        guard !kept.isEmpty, start < first else { return }
        for position in keptChains[ChainKey(chain: chain, hash: hash), default: []].reversed() where position < first {
            if position < start || !body(position, self[position]) { return }
        }
    }

    // MARK: - Hashes

    private static func hash(_ text: RawSpan) -> UInt32 {
        text.isEmpty ? 0 : UInt32(truncatingIfNeeded: XXH64.hash(text))
    }
    private static func hash(_ id: UUID) -> UInt32 {
        UInt32(truncatingIfNeeded: XXH64.avalanche(id.high &+ id.low &* 0x9e37_79b9_7f4a_7c15))
    }

    // MARK: - Linking

    /// Records are inserted into the hash tables (`chains`) in batches of this size.
    private static let batch = 32
    /// While the hash tables grow, this many batches of records are copied to the larger tables for each new batch.
    /// That completes the copy long before the larger tables are full.
    private static let movesPerBatch = 8

    private mutating func add(_ record: Record) {
        records.append(record)
        guard records.end % Self.batch == 0 else { return }
        link()
        if larger != nil || records.count > chains.capacity { grow() }
    }

    private mutating func link() {
        guard chains.end < records.end else { return }
        chains.link(upTo: records.end) { records[$0].hashes }
    }

    /// Builds a larger index incrementally, so that no single event pays for the growth.
    private mutating func grow() {
        var next = larger.take() ?? ChainIndex(capacity: chains.capacity * 4, start: records.start)
        if next.clear(atMost: 16 << 10) {
            next.link(upTo: min(records.end, next.end + Self.batch * Self.movesPerBatch)) { records[$0].hashes }
            if next.end == records.end { return chains = next }
        }
        larger = next
    }
}

extension ReplicatedLog {
    /// The stamp of the entry at a position.
    package func stamp(at position: Int) -> HybridTimestamp {
        let record = record(at: position)
        return HybridTimestamp(time: record.time, replica: replica(in: Int(record.slot)))
    }
}
