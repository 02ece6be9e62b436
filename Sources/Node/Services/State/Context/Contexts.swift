import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

/// Shared context (docs/reference/shared-state.md). A namespace is a document, and each key is a field with the value
/// `{value, agent_id, at}`. Every change is published on the namespace's topic, and these events form its history.
///
/// Conditional writes go to the key's coordinator, and need a majority (`ConditionalWrite`). All other writes run on the node
/// that received the request. Concurrent patches keep each other's fields (`RecentPatches`).
package struct Contexts: Service, ~Copyable {
    var expiries = ReconcileQueue(.contextExpiry)
    private var patches = ReconcileQueue(.contextPatches)

    package static let reconcilers = [
        Reconciler<Self>(queue: { $1(&$0.expiries) }, decide: { try $0.expire($1, &$3) }),
        Reconciler<Self>(queue: { $1(&$0.patches) }, decide: { try $0.settlePatches($1, isDue: $2 != nil, &$3) }),
    ]
    package static let declarations = Declarations(
        containerKinds: [.context, .contextExpiry, .contextPatches],
        erasableFields: [.context: .all, .contextPatches: .all],
        reportedFields: [.context: .all], clientFields: [.context: ClientFields(.all, interpret: interpret)],
        reports: [Report(SystemTopic.contextPrefix, on: .context, .restOfTopic)],
        interpretations: [.context: { $0.withoutDeletedValue }],
        limits: [CountLimit("namespaces", 10_000, of: [.context], remedy: "delete all keys of an unused one")])

    static let maximumValueBytes = 512 << 10
    /// The maximum nesting of a value. A change event adds two levels, and JSON is limited to 128.
    static let maximumDepth = 100
    static let entries = Table<Entry>(.context, "key", .record)

    /// The limit per namespace. Adding a key takes time linear in the number of keys.
    var maximumKeys = 10_000

    private var names: Set<Name> = []
    /// Set when the node's whole state was replaced, for example by a snapshot, so that the next request reloads
    /// `names`.
    private var isStale = true
    private var search = ContextSearch()
    /// Writes refused because there are too many namespaces, or too many keys in one.
    private var refused = 0

    package init() {}

    package static let interests = Interests(documents: [.context])

    package mutating func apply(_ change: Change, _ tx: borrowing Transaction) {
        switch change {
        case .document(.context, let key):
            let document = DocumentKind.context.name(key)
            if tx.documents.exists(document) {
                names.insert(key)
            } else {
                names.remove(key)
                search.remove(document)
            }
        case .document(.contextPatches, let key): search.forget(Key(patchesKey: key))
        case .everything: (isStale, search) = (true, ContextSearch())
        case .document, .event: break
        }
    }

    package func measure(into out: inout MetricsWriter) {
        out.gauge("context_namespaces", "Namespaces of shared context.", names.count)
        out.gauge("context_search_bytes", "Memory used by the search indexes of namespaces.", search.byteCount)
        out.counter("context_refused_total", "Context writes refused at a limit.", refused)
    }

    /// The topic on which a namespace's changes are published.
    package static func topic(of namespace: Name) -> String { SystemTopic.contextPrefix + namespace.text }

    // MARK: - Reading

    mutating func namespaces(_ page: Page<Name>, _ tx: borrowing Transaction) throws -> Response<[NamespaceView]> {
        readNames(tx)
        return try page.response(sorting: names.filter { tx.may(.read, .context, $0) }, tx.meter) {
            NamespaceView(name: $0, keyCount: tx.documents.fieldCount(of: DocumentKind.context.name($0)))
        }
    }

    /// The candidates for a page of keys. Expired keys that have not been removed yet do not count towards its size.
    private static func keys(for query: ListQuery, _ tx: borrowing Transaction) -> [Name] {
        let document = DocumentKind.context.name(query.namespace)
        let fields = tx.documents.fieldNames(
            of: document, prefix: entries.prefix + query.prefix.text,
            after: query.page.cursor.map { entries.prefix + $0.text }, isAscending: query.order == .ascending,
            limit: query.page.lookahead + expiredCount(in: query.namespace, tx))
        tx.meter.charge(steps: tx.documents.fieldCount(of: document) / 2 + 4 * fields.count)
        return fields.map { Name($0.dropping(bytes: entries.prefix.utf8.count)) }
    }

    mutating func list(_ query: ListQuery, _ tx: borrowing Transaction) throws(NodeError) -> Response<[EntryView]> {
        readNames(tx)
        let (document, prefix, page) = (DocumentKind.context.name(query.namespace), Self.entries.prefix, query.page)
        var keys: [Name] = []
        if let words = query.words {
            keys = try search.find(words, in: document, prefix: prefix, tx.documents, tx.meter)
                .filter { $0.text.utf8.starts(with: query.prefix.text.utf8) }
            if query.order == .descending { keys.reverse() }
            if let last = page.cursor {
                guard let rank = keys.firstIndex(of: last) else {
                    throw .gone("the results have changed since the previous page; repeat the search without a cursor")
                }
                keys.removeFirst(rank + 1)
            }
        } else {
            keys = Self.keys(for: query, tx)
        }
        return try page.response(of: keys, tx.meter, position: \.self) { name in
            try Key(query.namespace, name).entry(tx).map { EntryView(key: name, entry: $0, hasValue: query.hasValues) }
        }
    }

    mutating func read(_ request: KeyRequest, _ tx: borrowing Transaction) throws(NodeError) -> Response<EntryView> {
        readNames(tx)
        let key = request.key
        guard let entry = try key.entry(tx) else { throw key.unknown }
        let tag = key.tag(of: entry, tx)
        try request.condition.check(key.name, tag, isRead: true)
        guard try !request.condition.isKnown(tag) else { return .notModified(tag: tag) }
        return .with(Reply(status: 200, tag: tag), EntryView(key: key.name, entry: entry))
    }

    func history(_ query: HistoryQuery, _ tx: borrowing Transaction) throws(NodeError) -> Response<[HistoryEntry]> {
        let (topic, key) = (JSONText.canonical(Self.topic(of: query.namespace)), query.key?.canonical)
        // Look up a key's changes in the index of correlation ids: each change event has its key as the correlation id.
        // Without a key, look up all events on the namespace's topic.
        let lookup: SearchKey = key.map { .correlation($0) } ?? .address(.bus, topic)
        let found = try tx.search(lookup, before: query.page.cursor, most: query.page.lookahead) { view, json in
            view.kind == .bus && json.extracting(view.address).isEqual(to: topic)
        }
        return try query.page.response(of: found, tx) { change in
            guard let event = tx.events.readHistory(change, for: tx.caller, { $0.array }) else { return nil }
            tx.meter.charge(steps: Meter.steps(toParse: event.span.bytes))
            return try HistoryEntry.jsonType.read(stored: event, at: "of a change of context")
        }
    }

    // MARK: - Writing

    /// The kinds of changes in a history.
    package enum Action: String, CaseIterable, Sendable { case set, update, delete, expire }

    /// Returns the coordinator for a conditional write, or nil for an unconditional one. The coordinator serializes the
    /// conditional writes to a key, so only one of two conflicting writes succeeds.
    static func coordinator(of key: Key, _ condition: Condition, _ tx: borrowing Transaction) -> Coordinator? {
        guard !condition.isEmpty else { return nil }
        var coordinator = Coordinator(
            tx.cluster.coordinator(of: "\(key.document)/\(key.name)", preferred: nil),
            of: "key \(key.name.shown) in namespace \(key.namespace.shown)")
        coordinator.checksLease = tx.cluster.has(.exclusiveDecisions)
        return coordinator
    }

    /// A `writeID` determines the id of the change event, by which every node recognizes a repetition.
    mutating func write(
        _ action: Action, _ write: Write, if condition: Condition, as writeID: Name?, _ tx: inout Transaction
    ) throws(NodeError) -> Response<EntryView> {
        let (key, needsMajority) = (write.key, !condition.isEmpty && tx.cluster.has(.exclusiveDecisions))
        if needsMajority { try tx.cluster.leasedMajority().check("a conditional write") }
        let eventID = writeID.map {
            UUID(named: [tx.caller.rights.subject, key.namespace.text, key.name.text, action.rawValue, $0.text])
        }
        if let eventID, let position = tx.events.uses(of: eventID).last {
            let response = try repetition(of: action, write, tx)
            guard needsMajority, let first = ConditionalWrite(at: position, tx) else { return response }
            return try first.propose(response, about: key, &tx)
        }
        if !condition.isEmpty { try condition.check(key.name, key.tag(of: try key.entry(tx), tx)) }
        let (reply, entry, checked) = try change(action, write, eventID: eventID, isConditional: needsMajority, &tx)
        let response: Response<EntryView> =
            action == .delete ? .noContent(stamp: reply.stamp) : .with(reply, EntryView(key: key.name, entry: entry))
        return try checked?.propose(response, about: key, &tx) ?? response
    }

    private func repetition(of action: Action, _ write: Write, _ tx: borrowing Transaction) throws(NodeError)
        -> Response<EntryView>
    {
        guard action != .delete else { return .noContent() }
        // The caller may have no right to read the value that has replaced its own.
        let (key, entry) = (write.key, Entry(value: write.value, agent: try write.writer(tx), atMs: tx.nowMs))
        let current = try key.entry(tx)
        let shown = tx.may(.read, .context, key.namespace) ? current : nil
        return .with(Reply(status: 200, tag: key.tag(of: current, tx)), EntryView(key: key.name, entry: shown ?? entry))
    }

    /// For a route that passes a conditional write on to one of this service (`Coordination.confirm`).
    package static func confirm<Body>(conditionalWrite proposal: JSONValue, _ tx: inout Transaction) throws(NodeError)
        -> Response<Body>?
    {
        try ConditionalWrite.confirm(proposal, &tx)
    }

    /// Changes a key unconditionally and publishes the change. Returns the response's status and stamp.
    package mutating func write(_ action: Action, _ write: Write, _ tx: inout Transaction) throws(NodeError) -> Reply {
        try change(action, write, &tx).reply
    }

    private mutating func change(
        _ action: Action, _ write: Write, eventID: UUID? = nil, isConditional: Bool = false, _ tx: inout Transaction
    ) throws(NodeError) -> (reply: Reply, entry: Entry, checked: ConditionalWrite?) {
        let (key, agent, nowMs) = (write.key, try write.writer(tx), tx.nowMs)
        // A budget that is written here would look set, and limit nothing.
        if action != .delete, key.namespace == "budgets" || key.namespace == "prices" {
            throw .invalid(
                field: "namespace", "\(key.namespace) are not shared context; use PUT /api/\(key.namespace)/…")
        }
        let old = try key.entry(tx)
        if old == nil {
            guard action == .set else { throw key.unknown }
            try checkCapacity(for: key, tx)
        }
        if action == .update, write.value.isMovedValue {
            throw .invalid(
                field: "value", "a patch cannot be stored in a blob; send it inline, or set the key with PUT")
        }
        let new = try action == .update ? old?.value.patched(with: write.value) ?? write.value : write.value
        guard new.isNested(atMost: Self.maximumDepth) else {
            throw .invalid(field: "value", "nested more than \(Self.maximumDepth) levels deep")
        }
        let untilMs = write.ttlMs.map { nowMs + $0 } ?? write.untilMs ?? (action == .update ? old?.untilMs : nil)
        if let untilMs, !(nowMs + 1...nowMs + UInt64(Self.maximumTTL)).contains(untilMs), untilMs != old?.untilMs {
            throw .invalid(
                field: "expires_at", "expected a time within the next ten years; leave it out, or set ttl_ms")
        }
        var entry = Entry(value: new, agent: agent, atMs: nowMs, untilMs: untilMs)
        var stored = entry.encoded()
        // Charge the CPU cost of serializing the value three times: for the document, the change event and the
        // response.
        tx.meter.charge(steps: 3 * new.valueCount, bytes: 3 * stored.count)
        guard stored.count <= Self.maximumValueBytes else {
            throw NodeError(
                .tooLarge,
                "a value may have at most \(Self.maximumValueBytes) bytes, and this one would have \(stored.count); "
                    + "spread it over several keys, or upload it as a blob and store the reference"
            )
        }
        var patches: DocumentMap.Change?
        if action == .update, let old { patches = try Self.record(write.value, of: key, after: old, in: &entry, &tx) }
        if patches != nil { stored = entry.encoded() }
        let (written, checked) = (key.stamp(tx), isConditional ? ConditionalWrite.version(of: key, tx) : nil)
        // The key has expired, and its coordinator has not removed it yet.
        if old == nil, written != nil {
            try tx.checkMemory()
            try ContextChange.publishRemoval(.expire, of: [key.name], in: key.namespace, by: nil, &tx)
        }
        let stamp = try tx.putOrCreate(
            key.document, [action == .delete ? key.field.unset : .set(field: key.field.name, value: stored)])
        if let untilMs, untilMs != old?.untilMs { try Self.note(key, expiresAt: untilMs, &tx) }
        if let patches { try tx.putOrCreate(key.patchesDocument, [patches]) }
        if action == .delete { try DeletedValues.erase([key.name], in: key.namespace, &tx) }
        let previous = old.map { ContextChange.Previous.value($0.value, written: written) } ?? .missing
        var event =
            action == .delete
            ? ContextChange(action, key, from: .erased, to: .null, by: agent)
            : ContextChange(action, key, from: previous, to: new, by: agent)
        event.condition = checked.map { ConditionalWrite(checked: $0, written: stamp) }
        try event.publish(as: eventID, &tx)
        // Add the namespace to `names` now, so that later writes of the same batch count it against the limit on
        // namespaces.
        names.insert(key.namespace)
        let tag = action == .delete ? nil : stamp
        return (
            Reply(status: action == .delete ? 204 : old == nil ? 201 : 200, stamp: stamp, tag: tag), entry,
            event.condition
        )
    }

    /// Reloads the namespace names if the node's whole state was replaced, for example by a snapshot.
    private mutating func readNames(_ tx: borrowing Transaction) {
        if isStale { (names, isStale) = (Set(tx.keys(of: .context)), false) }
    }

    /// Throws 507 if a new key would exceed the limit on keys.
    mutating func checkCapacity(for key: Key, _ tx: borrowing Transaction) throws(NodeError) {
        do throws(NodeError) {
            try tx.checkCapacity(
                of: key.document, prefix: "", limit: maximumKeys, unit: "keys in namespace \(key.namespace.shown)",
                remedy: "delete some, or use another namespace")
        } catch {
            refused += 1
            throw error
        }
    }
}

extension DocumentKind {
    /// A namespace of shared context, by its name.
    package static let context = DocumentKind(rawValue: "context")
}
