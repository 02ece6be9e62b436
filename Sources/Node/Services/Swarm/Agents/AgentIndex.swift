import CRDT
import Engine
import Gossip
import JSON
import ServiceKit
import Work

/// The kinds of search term in the agent index.
package enum AgentTerm: UInt8, Sendable {
    case status = 0x73, resource = 0x72, type = 0x74
    /// The name of one of the agent's capabilities or resources.
    case skill = 0x6b
    /// The name in the agent's definition, and the events that it consumes and produces.
    case label = 0x6c, consumed = 0x63, produced = 0x70
}

/// An inverted index from each search term, such as a status or a capability, to the agents that have it, sorted by id.
/// Nodes with the same agent documents have the same index.
struct AgentIndex: Sendable {

    /// The numbers of agents, sorted by their ids.
    private typealias OrderedNumbers = SortedList<UInt32>

    /// The indexed state of one agent.
    private struct Entry: Sendable {
        /// The agent's terms in ascending order, kept so that the agent can be removed from their lists.
        var terms: [UInt32] = []
        var presence = PresenceRecord()
        /// The time of its last heartbeat or the end of its last session; 0 if it has had neither.
        var seenMs: UInt64 = 0
        var exists = false
    }

    /// Agent documents that have changed since they were last indexed.
    var stale = StaleDocuments()

    /// The entries by agent id. An agent's or term's index in its map is its *number*, assigned when first seen.
    private var entries = ByteMap<Entry>()
    private var terms = ByteMap<OrderedNumbers>()
    private var all = OrderedNumbers()
    /// The number of terms that at least one agent has.
    private var usedTerms = 0
    private(set) var promptCount = 0

    /// The number of agents at the last refresh.
    var count: Int { all.count }
    var termCount: Int { terms.count }

    func id(_ number: UInt32) -> Name { Name(bytes: entries.keys[Int(number)]) }
    func hashOfID(_ number: UInt32) -> UInt64 {
        let id = entries.keys[Int(number)]
        return XXH64.hash(id.span.bytes)
    }
    func presence(_ number: UInt32) -> PresenceRecord { entries.values[Int(number)].presence }
    /// When an agent was last seen or registered, by its document; nil if it has never had a session or sent a heartbeat.
    func seenMs(_ number: UInt32) -> UInt64? {
        entries.values[Int(number)].seenMs == 0
            ? nil : max(entries.values[Int(number)].seenMs, presence(number).aliveMs)
    }
    /// Nil if the agent has never been indexed.
    func number(of agent: Name) -> UInt32? { entries.index(of: agent.bytes.span.bytes).map { UInt32($0) } }

    // MARK: - Reading documents

    /// Reloads the documents that have changed.
    mutating func refresh(_ documents: borrowing DocumentMap) {
        guard !stale.isEmpty else { return }
        let (keys, isEverything) = stale.take()
        if !isEverything { for key in keys { read(key.bytes, documents) } }
        // Removed agents and terms keep their numbers. Rebuild the index once more than half of the numbers are unused.
        // A rebuild scans the documents of all kinds, so it waits longer if there are many.
        let slack = 64 + documents.count / 256
        guard isEverything || entries.count > 2 * count + slack || terms.count > 2 * usedTerms + slack else { return }
        (entries, terms, all, usedTerms, promptCount) = (ByteMap(), ByteMap(), OrderedNumbers(), 0, 0)
        for key in documents.names(prefix: DocumentKind.agent.prefix) { read(key, documents) }
    }

    private mutating func read(_ key: [UInt8], _ documents: borrowing DocumentMap) {
        let agent = Name(bytes: key)
        let name = DocumentKind.agent.name(agent)
        var (found, presence, seenMs) = ([UInt32](), PresenceRecord(), UInt64(0))
        var term: [UInt8] = []
        found.reserveCapacity(16)
        term.reserveCapacity(56)
        let created = documents.readFields(of: name.utf8.span.bytes, inOrder: false) { name, value, _ in
            guard let field = AgentField(name) else { return }
            func add(_ kind: AgentTerm, _ text: [UInt8]) {
                term.removeAll(keepingCapacity: true)
                term.append(kind.rawValue)
                term += text
                let number = UInt32(terms.index(of: term.span.bytes, default: OrderedNumbers()))
                if !found.holds(number) { found.insert(number, at: found.partitionPoint { $0 > number }) }
            }
            func add(_ events: AgentEvents) {
                for event in events.consumed { add(.consumed, event.bytes) }
                for event in events.produced { add(.produced, event.bytes) }
            }
            func member() -> [UInt8] { name.extracting(field.prefixBytes..<name.byteCount).array }
            switch field {
            case .status:
                guard let text = value.jsonText else { return }
                add(.status, text)
                presence.isOffline = text.elementsEqual(PresenceRecord.offlineStatus.utf8)
            case .type: if let text = value.jsonText { add(.type, text) }
            case .resource:
                add(.resource, member())
                add(.skill, member())
            case .capability:
                add(.skill, member())
                // Most capabilities are plain names, with the value `true`.
                guard value.byteCount > AgentView.isMember.count, let capability = try? JSONValue(value) else { return }
                var events = AgentEvents()
                events.add(capability: capability["metadata"] ?? .null)
                add(events)
            case .definition:
                guard let definition = try? JSONValue(value) else { return }
                var events = AgentEvents(statedBy: definition)
                for capability in definition["capabilities"]?.elements ?? [] { events.add(capability: capability) }
                add(events)
                guard let name = definition["name"]?.string.map({ Name($0) }) else { return }
                for name in [name, AgentEvents.unversioned(name)] { add(.label, name.bytes) }
            case .registered, .heartbeat, .beating, .lastSeen:
                if field == .beating { presence.isBeating = true }
                if field != .lastSeen { presence.aliveMs = max(presence.aliveMs, value.jsonNumber ?? 0) }
                if field != .registered { seenMs = max(seenMs, value.jsonNumber ?? 0) }
            case .connected: presence.hasConnected = true
            case .description, .price, .clusterConcurrency, .taskDefaults, .updated, .activity, .room, .profile,
                .metadata:
                break
            }
        }
        guard created != nil || entries.index(of: key.span.bytes) != nil else { return }
        let number = UInt32(entries.index(of: key.span.bytes, default: Entry()))
        presence.aliveMs = max(presence.aliveMs, created.map(documents.leads.wallMs(of:)) ?? 0)
        presence.hasPrompt = documents.exists(DocumentKind.prompt.name(agent))
        let new = Entry(terms: found, presence: presence, seenMs: seenMs, exists: created != nil)
        let old = entries.values[Int(number)]
        entries.values[Int(number)] = new
        promptCount += (presence.hasPrompt ? 1 : 0) - (old.presence.hasPrompt ? 1 : 0)

        let ids = entries.keys
        func isBefore(_ a: UInt32, _ b: UInt32) -> Bool { ids[Int(a)].lexicographicallyPrecedes(ids[Int(b)]) }
        if new.exists, !old.exists { all.insert(number, isBefore) }
        if !new.exists, old.exists { all.remove(number, isBefore) }
        for term in found where !old.terms.holds(term) {
            if terms.values[Int(term)].isEmpty { usedTerms += 1 }
            terms.values[Int(term)].insert(number, isBefore)
        }
        for term in old.terms where !found.holds(term) {
            terms.values[Int(term)].remove(number, isBefore)
            if terms.values[Int(term)].isEmpty { usedTerms -= 1 }
        }
    }

    // MARK: - Finding

    /// Visits the agents that have all the given terms, in id order, starting after `after`, until `body` returns
    /// false. Terms with nil text are ignored. Takes time proportional to the number of agents with the rarest term.
    func find(_ wanted: [(kind: AgentTerm, text: Name?)], after: Name? = nil, _ body: (UInt32) -> Bool) {
        var numbers: [UInt32] = []
        for case (let kind, let text?) in wanted {
            guard let term = term(kind, text) else { return }
            numbers.append(term)
        }
        let rarest = numbers.min { terms.values[Int($0)].count < terms.values[Int($1)].count }
        let start = after?.bytes
        (rarest.map { terms.values[Int($0)] } ?? all).forEach(
            from: { number in start?.lexicographicallyPrecedes(entries.keys[Int(number)]) ?? true }
        ) { number in numbers.allSatisfy { $0 == rarest || has(number, $0) } ? body(number) : true }
    }

    /// The terms of one kind that at least one agent has.
    func texts(of kind: AgentTerm) -> [Name] {
        zip(terms.keys, terms.values).filter { $0.first == kind.rawValue && !$1.isEmpty }
            .map { Name(bytes: $0.0.dropFirst()) }
    }

    /// Returns a term's number, or nil if no agent ever had the term. Look it up once for repeated calls to `has`.
    func term(_ kind: AgentTerm, _ text: Name) -> UInt32? {
        let key = [kind.rawValue] + text.text.utf8
        return terms.index(of: key.span.bytes).map { UInt32($0) }
    }

    func has(_ number: UInt32, _ term: UInt32?) -> Bool {
        term.map { entries.values[Int(number)].terms.contains($0) } ?? false
    }
}

extension [UInt32] {
    /// Whether an ascending array contains a number.
    fileprivate func holds(_ number: UInt32) -> Bool {
        let at = partitionPoint { $0 >= number }
        return at < count && self[at] == number
    }
}
